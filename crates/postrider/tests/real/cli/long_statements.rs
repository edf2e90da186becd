//! An operator's command waits for its statements without a deadline, and they end with it.

use anyhow::Result;
use testenv::eventually;

use crate::support::{LIMIT, TestEnv, expect};

/// Deleting an outbox row takes as long as the table `delay` says.
const SLOW_DELETE: &str = "
create table public.delay as select 3600 as seconds;
create function public.wait() returns trigger language plpgsql as $$
begin
    perform pg_sleep(seconds) from public.delay;
    return old;
end $$;
create trigger wait before delete on postrider.outbox for each row execute function public.wait()";

#[tokio::test]
async fn a_slow_statement_is_reported_and_ends_with_its_command() -> Result<()> {
    let env = TestEnv::new("long statement").await?;
    let mut relay = env.start_relay().await?;
    let id = env.write_event().await?;
    env.execute(SLOW_DELETE).await?;
    let sleeping = "select count(*)::text from pg_stat_activity where datname = current_database() and wait_event = 'PgSleep'";

    let mut erase = env.admin.start(&["erase", "--id", &id, "--yes"])?;
    erase.wait_log("waiting for PostgreSQL to erase the events", LIMIT).await?;
    erase.kill().await?;
    eventually("the statement to end", LIMIT, async || Ok((env.text(sleeping).await? == "0").then_some(())))
        .await?;
    assert_eq!(env.text("select count(*)::text from postrider.outbox").await?, "1");

    env.execute("update public.delay set seconds = 0").await?;
    expect(&env.admin, &format!("erase --id {id} --yes"), 0).await?;
    assert_eq!(env.text("select count(*)::text from postrider.outbox").await?, "0");
    relay.expect_drain().await
}
