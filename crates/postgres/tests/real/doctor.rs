//! The order and content of findings. The binary's tests cover each finding and its fix.

use anyhow::Result;
use postrider_operator::diagnose;
use postrider_postgres::{FindingCode, Reason, Severity, setup};
use testenv::Postgres;

use crate::support::{TestEnv, options};

const COLUMNS: &[&str] = &["id", "aggregate_type", "aggregate_id", "event_type", "payload"];

#[tokio::test(flavor = "multi_thread")]
async fn a_fatal_problem_is_listed_first_with_its_fix() -> Result<()> {
    let env = TestEnv::ready("doctor_stop").await?;
    env.execute("drop publication postrider").await?;
    let findings = diagnose(&env.admin().await?, &env.target, COLUMNS, true).await?;
    let finding = &findings[0];
    assert_eq!(
        (finding.cause, finding.severity),
        (FindingCode::Stop(Reason::NoPublication), Severity::Error)
    );
    assert!(findings.is_sorted_by(|a, b| a.severity >= b.severity), "{findings:?}");
    assert_eq!(finding.cure, ["postrider recover"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prepared_transaction_is_named() -> Result<()> {
    let server = Postgres::start({
        let mut options = options();
        options.settings.push(("max_prepared_transactions".to_owned(), "2".to_owned()));
        options
    })
    .await?;
    let env = TestEnv::ready_on(&server, "prepared").await?;
    env.execute("begin; create table t (id int); prepare transaction 'forgotten'").await?;
    // Slot creation also waits for prepared transactions.
    let short_wait =
        postrider_postgres::SlotOptions { wait: std::time::Duration::from_secs(2), failover: false };
    let second = env.target.with_slot("second")?;
    let problem =
        crate::support::expect_fatal(setup::slot_create(&env.owner, &second, short_wait, &mut |_| {}).await)?;
    assert!(problem.why.contains("a prepared transaction"), "{problem}");
    env.execute("rollback prepared 'forgotten'").await
}
