//! Definitions that change while a large transaction is open.

use anyhow::{Context as _, Result};

use super::{PAUSED, bulk, catch_up, events, setup_alone, stream_early, wait_streamed};
use crate::support::{LIMIT, TestEnv};

const RENAME: &str = "alter type kind rename value 'placed' to 'ordered';";

/// An outbox whose `event_type` is the enum `kind`, or the domain `wrapped` over it.
async fn with_event_type(column_type: &str) -> Result<TestEnv> {
    let tables = format!(
        "create type kind as enum ('placed'); create domain wrapped as kind;
         create table o (id uuid default gen_random_uuid(), aggregate_type text, aggregate_id text,
           event_type {column_type}, payload json)"
    );
    let mut env = TestEnv::with_tables("streamed enum", &tables, &[("outbox.table", "public.o")]).await?;
    stream_early(&mut env).await?;
    Ok(env)
}

fn event(event_type: &str) -> String {
    events(1, event_type).replace("postrider.outbox", "o")
}

mod versioned {
    use super::*;

    /// The other session's event puts the old label into the walsender's cache, where the job's next block would find it.
    #[tokio::test]
    async fn a_migration_sees_the_enum_value_that_it_has_renamed() -> Result<()> {
        for column_type in ["kind", "wrapped"] {
            let env = with_event_type(column_type).await?;
            let (mut relay, job) = (env.start_relay().await?, env.sql().await?);
            job.batch_execute(&format!("begin; {RENAME} {}", bulk(2000))).await?;
            env.execute(&event("placed")).await?;
            assert_eq!(env.next_message().await?.routing_key, "order.placed");
            relay.wait_log("may have been altered", LIMIT).await?;
            job.batch_execute(&format!("{} {} commit", event("ordered"), bulk(2000))).await?;
            assert_eq!(env.next_message().await?.routing_key, "order.ordered");
            relay.expect_drain().await?;
        }
        Ok(())
    }

    /// The migration has the lower transaction id, and has committed before the relay starts.
    #[tokio::test]
    async fn a_job_sees_a_rename_that_commits_during_its_rolled_back_savepoint() -> Result<()> {
        let env = with_event_type("kind").await?;
        let (job, rows) = (env.sql().await?, bulk(2000));
        env.execute(&format!("begin; {RENAME}")).await?;
        job.batch_execute(&format!("begin; savepoint s; {}", bulk(1))).await?;
        env.execute("commit").await?;
        job.batch_execute(&format!("{rows} rollback to s; {} {rows} commit", event("ordered"))).await?;
        let mut relay = env.start_relay().await?;
        assert_eq!(env.next_message().await?.routing_key, "order.ordered");
        relay.expect_drain().await
    }

    #[tokio::test]
    async fn only_a_change_that_can_affect_messages_ends_streaming() -> Result<()> {
        let (_server, env) = setup_alone("streamed changes").await?;
        let (job, rows, publication) = (env.sql().await?, bulk(2000), env.name());
        let harmless =
            "grant select on postrider.outbox to public; analyze postrider.outbox; create table another ()";
        for (change, pauses) in [
            (harmless.to_owned(), 0),
            ("alter table postrider.outbox add extra text".to_owned(), 1),
            ("vacuum full postrider.outbox".to_owned(), 1),
            (format!("alter publication {publication} add table another"), 1),
        ] {
            let mut relay = env.start_relay().await?;
            job.batch_execute(&format!("begin; {rows}")).await?;
            catch_up(&env, env.name()).await?;
            assert_eq!(relay.count_lines(PAUSED), 0, "before {change}: {}", relay.log_text());
            env.execute(&change).await?;
            job.batch_execute(&format!("{} commit", events(1, "kept"))).await?;
            assert_eq!(env.next_message().await.with_context(|| relay.log_text())?.routing_key, "order.kept");
            wait_streamed(&env, 1).await?;
            relay.expect_drain().await?;
            assert_eq!(relay.count_lines(PAUSED), pauses, "{change}: {}", relay.log_text());
        }
        Ok(())
    }
}
