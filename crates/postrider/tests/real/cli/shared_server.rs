//! Two services on one server get roles that can do nothing in each other's database.

use anyhow::{Context as _, Result, ensure};
use postrider_postgres::SQL_FILES;
use serde_json::Value;
use testenv::{Postgres, PostgresOptions};

use crate::support::{TestEnv, command, expect};

const ROLES: [&str; 4] = ["postrider_consumer", "postrider_operator", "postrider_relay", "postrider_writer"];

/// Each of Postrider's roles that has a privilege in the current database.
const GRANTEES: &str = "
select string_agg(distinct rolname, ' ' order by rolname) from pg_shdepend join pg_roles r on r.oid = refobjid
where dbid = (select oid from pg_database where datname = current_database()) and rolname ~ '^postrider_'";

fn own_roles(env: &TestEnv) -> String {
    ROLES.map(|role| format!("{role}_of_{}", env.name())).join(" ")
}

async fn install(env: &TestEnv) -> Result<String> {
    expect(&env.admin, "init --roles", 0).await?;
    Ok(expect(&env.admin, "init --inbox", 0).await?.0)
}

async fn run_files(env: &TestEnv) -> Result<()> {
    for name in ["schema", "coverage", "roles", "inbox", "inbox_deferred"] {
        env.execute(SQL_FILES.iter().find(|(file, _)| *file == name).context("find the file")?.1).await?;
    }
    Ok(())
}

/// Delivers an event with the database's own relay login.
async fn expect_delivery_with_own_login(env: &mut TestEnv) -> Result<()> {
    let relay = format!("postrider_relay_of_{}", env.name());
    env.execute(&format!("alter role {relay} password 'relay-secret'")).await?;
    env.program = env.program.clone().set("postgres.url", env.scope.postgres_url(&relay, "relay-secret"));
    expect(&env.program, "doctor", 0).await?;
    env.expect_delivery().await
}

#[tokio::test]
async fn each_further_database_gets_roles_of_its_own() -> Result<()> {
    let server = Postgres::start(PostgresOptions { fsync: false, ..PostgresOptions::default() }).await?;
    let (first, mut second) = (
        TestEnv::uninitialized_on(&server, "first").await?,
        TestEnv::uninitialized_on(&server, "second").await?,
    );
    let (early_script, _) = expect(&second.admin, "init --inbox --dry-run", 0).await?;
    install(&first).await?;
    let error = second.execute(&early_script).await.err().context("refuse the script")?;
    ensure!(format!("{error:?}").contains("has just taken the role postrider_consumer"), "{error:?}");
    let printed = install(&second).await?;
    ensure!(
        printed.contains(&format!("next: grant postrider_consumer_of_{} to", second.name())),
        "{printed}"
    );

    // The files choose the same roles as `init`, and neither changes the other's choice.
    let third = TestEnv::uninitialized_on(&server, "third").await?;
    run_files(&third).await?;
    assert_eq!(third.text(GRANTEES).await?, own_roles(&third));
    let (plan, _) = expect(&third.admin, "init --inbox --dry-run", 0).await?;
    ensure!(!plan.contains("missing"), "{plan}");
    for (env, roles) in [(&first, ROLES.join(" ")), (&second, own_roles(&second))] {
        run_files(env).await?;
        assert_eq!(env.text(GRANTEES).await?, roles);
    }
    expect(&first.admin, "doctor", 0).await?;
    // A grant to the standard role would let the first service read the second one's events.
    second.execute("alter role postrider_relay password 'relay-secret'").await?;
    let url = second.scope.postgres_url("postrider_relay", "relay-secret");
    let (report, _) = expect(&second.program.clone().set("postgres.url", url), "doctor", 1).await?;
    ensure!(report.contains("log in as postrider_relay_of_") && !report.contains("cure: grant"), "{report}");
    expect_delivery_with_own_login(&mut second).await?;
    let (_, error) = expect(&second.program, "quarantine discard --all --yes", 1).await?;
    ensure!(error.contains(&format!("cure: grant postrider_operator_of_{} to", second.name())), "{error}");
    Ok(())
}

#[tokio::test]
async fn shared_roles_keep_working_and_doctor_prints_how_to_separate_them() -> Result<()> {
    let server = Postgres::start(PostgresOptions { fsync: false, ..PostgresOptions::default() }).await?;
    let first = TestEnv::on_server(&server, "first").await?;
    let mut second = TestEnv::sharing_roles_on(&server, "second").await?;
    expect(&second.admin, "init --roles", 0).await?;
    expect(&first.admin, "init --inbox", 0).await?;
    expect(&second.admin, "init --inbox", 0).await?;
    expect(&second.program, "doctor", 0).await?;
    second
        .execute(&format!(
            "alter database {} reset all; set postrider.shared_roles = '';
             create role app login in role postrider_writer, postrider_operator, postrider_consumer",
            second.name()
        ))
        .await?;
    install(&second).await?;
    run_files(&second).await?;
    assert_eq!(second.text(GRANTEES).await?, ROLES.join(" "));
    second.expect_delivery().await?;

    let report = command(&second.program, "doctor --json").await?;
    assert_eq!(report.code, Some(1));
    let findings: Vec<Value> = serde_json::from_str(&report.stdout)?;
    let shared = findings.iter().filter(|finding| finding["number"] == "PR-113");
    for step in shared.filter_map(|finding| finding["cure"].as_array()).flatten().filter_map(Value::as_str) {
        if !step.starts_with("give ") && !step.starts_with("make ") {
            second.execute(step).await?;
        }
    }
    assert_eq!(second.text(GRANTEES).await?, own_roles(&second));
    let (plan, _) = expect(&second.admin, "init --roles --dry-run", 0).await?;
    ensure!(!plan.contains("missing"), "{plan}");
    expect_delivery_with_own_login(&mut second).await?;
    expect(&first.program, "doctor", 0).await.map(drop)
}
