//! `doctor` checks what a production set-up needs, also with an operator's login.

use anyhow::{Result, ensure};
use testenv::Source;

use super::fixture::{Case, Doctor};
use crate::support::{BINARY, TestEnv, expect};

#[tokio::test]
async fn an_outbox_that_nothing_prunes_is_a_warning() -> Result<()> {
    let mut doctor = Doctor::new(TestEnv::new("doctor pruning").await?);
    doctor.check_case(&Case::with_printed_fix("PR-141", &[], &["restore"])).await?;
    doctor.step("postrider prune --older-than 7d --dry-run").await?;
    assert_eq!(doctor.find("PR-141").await?["level"], "warning");
    // A nightly job counts before any row is old enough, and does not make a period look pruned.
    doctor.step("postrider prune --older-than 7d --yes").await?;
    doctor.wait_resolved(&["PR-141"]).await?;
    doctor.env.write_event().await?;
    expect(&doctor.env.admin, "replay --since 30d --dry-run", 0).await.map(drop)
}

async fn check_as_operator(source: Source) -> Result<()> {
    let scope = TestEnv::scope_with_schema("doctor operator").await?;
    let env = TestEnv::connect(testenv::TestEnv::with_source(scope, BINARY, source).await?).await?;
    let (role, password) = (env.scope.named("operator"), testenv::postgres::fast_password("secret"));
    env.execute(&format!("create role {role} login password '{password}' in role OPERATOR_ROLE")).await?;
    let operator = env.admin.clone().set("postgres.url", env.scope.postgres_url(&role, "secret"));
    let operator = operator.set("prune.older_than", "7d");

    let (report, _) = expect(&operator, "doctor", 0).await?;
    ensure!(report.contains("PR-142") && report.contains("the relay's login was not checked"), "{report}");
    // The statistics let `doctor` itself see more, whoever runs it.
    let mut fixes = report.lines().filter(|line| line.contains("cure:") && line.contains(&role));
    ensure!(fixes.all(|fix| fix.contains("pg_read_all_stats")), "{report}");
    ensure!(!expect(&env.program, "doctor", 0).await?.0.contains("PR-142"), "the relay's login is checked");

    env.execute("alter table postrider.quarantine set unlogged").await?;
    let (report, _) = expect(&operator, "doctor", 1).await?;
    ensure!(report.contains("postrider.quarantine is unlogged"), "{report}");
    Ok(())
}

#[tokio::test]
async fn an_operator_is_not_advised_to_get_the_privileges_of_the_relay() -> Result<()> {
    tokio::try_join!(Box::pin(check_as_operator(Source::Wal)), Box::pin(check_as_operator(Source::Polling)))
        .map(drop)
}
