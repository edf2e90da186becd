//! Table tests of `sql/coverage.sql`, which need no slot and no relay.

mod comparison;
mod untrusted_code;
mod versioned;

use anyhow::{Context as _, Result};
use postrider_postgres::SQL_FILES;
use tokio_postgres::error::SqlState;

use crate::support::TestEnv;

/// A database with Postrider's tables and functions, but without a publication or a slot.
async fn installed(name: &str) -> Result<TestEnv> {
    let env = TestEnv::empty(name).await?;
    install(&env).await?;
    Ok(env)
}

async fn install(env: &TestEnv) -> Result<()> {
    for (_, script) in SQL_FILES.iter().filter(|(file, _)| ["schema", "coverage"].contains(file)) {
        env.execute(script).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_check_needs_privileges_only_on_the_schema_and_the_relay_table() -> Result<()> {
    let env = TestEnv::empty("coverage_privileges").await?;
    env.execute("alter default privileges revoke execute on functions from public").await?;
    let (_, script) = SQL_FILES.iter().find(|(file, _)| *file == "coverage").context("find the file")?;
    install(&env).await?;
    env.execute(
        "create role coverage_checker; grant usage on schema postrider to coverage_checker;
         insert into postrider.relay (slot, publication, publication_oid, system_identifier, timeline, slot_lsn)
         select 's', 'p', 0, system_identifier, 1, '0/0' from pg_control_system(); set role coverage_checker",
    )
    .await?;
    let denied =
        "select array(select proname::text from pg_proc where not has_function_privilege(oid, 'execute')
        and strpos($1, 'function postrider.' || proname || '(') > 0)";
    let denied: Vec<String> = env.sql.query_one(denied, &[script]).await?.get(0);
    assert!(denied.is_empty(), "{denied:?}");

    let check = "select postrider.check_coverage('s', '{postrider.outbox}', 'record') #>> '{gaps,0,cause}'";
    for privilege in ["select", "update"] {
        let error = env.sql.query_one(check, &[]).await.err().context("get a refusal")?;
        let error = error.as_db_error().context("get the server's error")?;
        assert_eq!(error.code(), &SqlState::INSUFFICIENT_PRIVILEGE);
        let grant = format!("grant {privilege} on postrider.relay to coverage_checker");
        env.execute(&format!("reset role; {grant}; set role coverage_checker")).await?;
    }
    assert_eq!(env.sql.query_one(check, &[]).await?.get::<_, &str>(0), "publication_changed");
    Ok(())
}
