//! A mark that moves its row to another partition is not sent as an event.

use anyhow::{Result, ensure};

use super::preparation::{received, use_status, with_rows};
use super::receipts::set_up;
use super::wait_ids;
use crate::support::{LIMIT, TestEnv, command, expect};

/// A table with one partition for the rows whose `key` is `unsent`, and one for the others.
async fn partitioned(columns: &str, key: &str, unsent: &str) -> Result<TestEnv> {
    let env = with_rows("moving marks", "(0, 2)").await?;
    env.execute(&format!(
        "drop table events;
         create table events (id int not null, event_type text default 'placed', payload json default '1', {columns})
           partition by list ({key});
         create table unsent partition of events for values in ({unsent}); create table sent partition of events default;
         grant select, update on events to public; insert into events values (1)"
    ))
    .await?;
    Ok(env)
}

#[tokio::test]
async fn the_proposed_filter_keeps_a_mark_from_being_sent() -> Result<()> {
    for (columns, key, unsent, mark, filter) in [
        ("sent_at timestamptz", "(sent_at is null)", "true", "sent_at", "sent_at=null"),
        ("done boolean default false, primary key (id, done)", "done", "false", "done", "done=false"),
    ] {
        let mut env = partitioned(columns, key, unsent).await?;
        let (config, _) = expect(&env.admin, "config --from-table events", 0).await?;
        ensure!(config.contains(&format!("# only = [{filter:?}]")), "{config}");
        env.set("outbox.published_at", mark);
        let (_, refusal) = expect(&env.admin, "init --existing publish", 1).await?;
        ensure!(refusal.contains(filter), "{refusal}");
        env.set("outbox.only", filter);
        set_up(&env).await?;
        // The mark of the first row is now a pending insert, which must not be taken for the work of a poller.
        expect(&env.admin, "init --existing publish", 0).await?;
        let mut relay = env.start_relay().await?;
        env.execute("insert into events values (2)").await?;
        wait_ids(&env, "sent", "1 2").await?;
        env.wait_acknowledged().await?;
        let found = command(&env.admin, "find --id 2").await?;
        ensure!(found.stdout.contains("delivered"), "{found}");
        relay.expect_drain().await?;
        assert_eq!(received(&env).await?, "1 2");
    }
    Ok(())
}

#[tokio::test]
async fn a_status_that_moves_its_row_is_refused_unless_the_relay_exists() -> Result<()> {
    let mut env = partitioned("status int default 0, primary key (id, status)", "status", "0, 1").await?;
    let (config, _) = expect(&env.admin, "config --from-table events", 0).await?;
    ensure!(config.contains("partitioned by status") && !config.contains("published_at"), "{config}");
    let without_mark = env.admin.clone();
    use_status(&mut env);
    ensure!(expect(&env.admin, "init --existing publish", 1).await?.1.contains("is partitioned by"));
    expect(&without_mark, "init --existing skip", 0).await?;
    env.grant().await?;
    ensure!(command(&env.program, "doctor").await?.stdout.contains("is partitioned by"));
    let mut relay = env.start_relay().await?;
    relay.wait_log("is partitioned by", LIMIT).await?;
    relay.expect_drain().await
}
