//! Outbox tables with independent numeric ids produce colliding message ids.

use anyhow::{Result, ensure};
use testenv::process::{Account, WorkDir};

use crate::support::{TestEnv, expect};

const CODE: &str = "PR-059";
const FIX: &str = "{schema}.{table}/{id}";

/// A running installation whose two tables have come to number their rows independently.
async fn two_tables(test: &str) -> Result<TestEnv> {
    let tables = "create table a (id bigserial primary key, aggregate_type text default 'order',
        aggregate_id text default '1', event_type text default 'placed', payload json); create table b (like a including all)";
    let env = TestEnv::with_tables(test, tables, &[("outbox.table", "public.a,public.b")]).await?;
    env.execute("grant select on a, b to RELAY_ROLE").await?;
    env.execute("create sequence other; alter table b alter id set default nextval('other')").await?;
    Ok(env)
}

async fn doctor(env: &TestEnv, code: i32) -> Result<String> {
    Ok(expect(&env.program, "doctor", code).await?.0)
}

#[tokio::test]
async fn run_and_doctor_warn_until_the_suggested_template_is_set() -> Result<()> {
    let mut env = two_tables("id collision").await?;
    expect(&env.admin, "init", 0).await?;
    let report = doctor(&env, 1).await?;
    ensure!(report.contains(CODE) && report.contains(&format!("set message.id = \"{FIX}\"")), "{report}");
    let mut relay = env.start_relay().await?;
    relay.expect_drain().await?;
    assert_eq!(relay.count_lines(FIX), 1);

    env.set("message.id", FIX);
    assert!(!doctor(&env, 0).await?.contains(CODE));
    let mut relay = env.start_relay().await?;
    env.execute("insert into a default values; insert into b default values").await?;
    for id in ["public.a/1", "public.b/1"] {
        assert_eq!(env.next_message().await?.message_id(), id);
    }
    relay.expect_drain().await?;
    assert_eq!(relay.count_lines("collide"), 0);
    Ok(())
}

#[tokio::test]
async fn routes_are_checked_and_a_shared_sequence_is_accepted() -> Result<()> {
    let mut env = two_tables("id collision route").await?;
    let directory = WorkDir::create("config", Account::current())?;
    let file = directory.write("postrider.toml", "[[route]]\nmessage.id = '{schema}/{id}'")?;
    env.program = env.program.clone().env("POSTRIDER_CONFIG", file).set("message.id", FIX);
    let report = doctor(&env, 1).await?;
    ensure!(report.matches(CODE).count() == 1 && report.contains("[[route]] number 1"), "{report}");

    env.execute("alter table b alter id set default nextval('a_id_seq')").await?;
    assert!(!doctor(&env, 0).await?.contains(CODE));
    Ok(())
}
