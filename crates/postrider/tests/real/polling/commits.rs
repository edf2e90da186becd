//! Transactions that become visible late or out of order, which simpler polling methods get wrong.

use anyhow::{Context as _, Result};
use testenv::Stop;

use super::fixture::{event, load, stock_server};
use crate::support::{LIMIT, TestEnv};

#[tokio::test]
async fn slow_commits_are_not_overtaken() -> Result<()> {
    let env = TestEnv::polling("slow commits").await?;
    // This trigger delays the commit after the event has received its number.
    env.execute(
        "create function slow() returns trigger language plpgsql as 'begin perform pg_sleep(0.3); return null; end';
         create trigger slow after insert on postrider.captured
             for each row when (new.cells like '%,order,19,%') execute function slow()",
    ).await?;
    let relay = env.start_relay().await?;
    let mut writer = env.write(&load());
    writer.wait_events(250, LIMIT).await?;
    writer.stop().await?;
    env.verify_polled(relay).await
}

#[tokio::test]
async fn open_transactions_delay_nothing_and_events_follow_commit_order() -> Result<()> {
    let env = TestEnv::polling("open transactions").await?;
    let relay = env.start_relay().await?;
    let (unrelated, early) = (env.sql().await?, env.sql().await?);
    unrelated.batch_execute("begin isolation level repeatable read; create table unrelated ()").await?;
    // The aggregate's second event is inserted first, and its row is gone before it commits.
    early.batch_execute(&format!("begin; {}; delete from postrider.outbox", event("a", 2, "null"))).await?;
    env.execute(&event("a", 1, "null")).await?;
    env.write_some().await?;
    env.wait_acknowledged().await?;
    early.batch_execute("commit").await?;
    env.verify_polled(relay).await
}

mod versioned {
    use super::*;

    #[tokio::test]
    async fn a_writer_whose_snapshot_predates_a_migration_uses_the_new_columns() -> Result<()> {
        let env = TestEnv::polling("old snapshot").await?;
        let relay = env.start_relay().await?;
        let writer = env.sql().await?;
        for (seq, change) in
            (1..).zip(["drop headers", "add note text", "drop aggregate_seq, add aggregate_seq bigint"])
        {
            writer.batch_execute("begin isolation level repeatable read; select 1").await?;
            env.execute(&format!("alter table postrider.outbox {change}")).await?;
            writer.batch_execute(&format!("{}; commit", event("a", seq, "null"))).await?;
        }
        env.verify_polled(relay).await
    }

    #[tokio::test]
    async fn a_prepared_transaction_stalls_delivery_across_a_restart() -> Result<()> {
        let mut server = stock_server().await?;
        let mut env = TestEnv::polling_on(&server, "prepared").await?;
        env.set("http.stalled_after_ms", "500");
        let mut relay = env.start_relay().await?;
        env.execute(&format!("begin; {}; prepare transaction 'forgotten'", event("a", 1, "null"))).await?;
        env.write_some().await?;
        relay.wait_reason("stalled", LIMIT).await?;
        relay.wait_log("forgotten", LIMIT).await?;
        relay.wait_metric("postrider_pending_events", &[], 40.0).await?;
        assert!(relay.metric("postrider_oldest_pending_seconds").await? > 0.0);

        // The restart changes the transaction's virtual id.
        server.stop(Stop::Fast).await?;
        relay.wait_reason("postgres", LIMIT).await?;
        server.start_again().await?;
        env.sql = env.scope.connect().await?;
        relay.wait_reason("stalled", LIMIT).await?;
        env.expect_empty_queue().await.with_context(|| relay.log_text())?;
        env.execute("commit prepared 'forgotten'").await?;
        relay.wait_metric("postrider_pending_events", &[], 0.0).await?;
        relay.wait_ready(LIMIT).await?;
        env.verify_polled(relay).await
    }
}
