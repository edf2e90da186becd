//! Outboxes and publications for which the relay uses protocol 1 from the start.

use anyhow::{Result, ensure};

use super::{NOT_STREAMED, PAUSED, REPLACED, bulk, catch_up, events, setup, stream_early};
use crate::support::{LIMIT, RelayProcess, TestEnv, expect};

async fn partitioned(test: &str) -> Result<TestEnv> {
    let tables = "create table o (id uuid default gen_random_uuid(), aggregate_type text, aggregate_id text,
          event_type text, payload json) partition by list (event_type);
        create table o_placed partition of o for values in ('placed');
        create table o_sent partition of o for values in ('sent');
        create table o_paid (like o)";
    let mut env = TestEnv::with_tables(test, tables, &[("outbox.table", "public.o")]).await?;
    stream_early(&mut env).await?;
    Ok(env)
}

fn event_in(table: &str, event_type: &str) -> String {
    events(1, event_type).replace("postrider.outbox", table)
}

/// Checks that the relay has said once why it does not stream, and has kept its walsender.
async fn expect_protocol_1(relay: &mut RelayProcess, cause: &str) -> Result<()> {
    let line = relay.wait_log(NOT_STREAMED, LIMIT).await?;
    ensure!(line.contains(cause) && line.to_uppercase().contains("INFO"), "{line}");
    let counts = [NOT_STREAMED, PAUSED, REPLACED].map(|text| relay.count_lines(text));
    assert_eq!(counts, [1, 0, 0], "{}", relay.log_text());
    relay.expect_drain().await
}

/// After a restart, the server does not announce the rollback of a savepoint that it has read back from disk.
#[tokio::test]
async fn a_partition_that_is_attached_after_a_restart_loses_no_event() -> Result<()> {
    let env = partitioned("attach and restart").await?;
    let (mut relay, job) = (env.start_relay().await?, env.sql().await?);
    let (rows, lost) = (bulk(10_000), event_in("o", "placed"));
    job.batch_execute(&format!("begin; {rows} savepoint s; {rows} {lost}")).await?;
    catch_up(&env, env.name()).await?;
    relay.expect_drain().await?;
    let mut relay = env.start_relay().await?;
    env.execute("alter table o attach partition o_paid for values in ('paid')").await?;
    job.batch_execute(&format!("rollback to s; {} commit", event_in("o", "paid"))).await?;
    assert_eq!(env.next_message().await?.routing_key, "order.paid");
    expect_protocol_1(&mut relay, "public.o is partitioned").await
}

#[tokio::test]
async fn a_partition_that_is_detached_during_a_rolled_back_savepoint_is_not_published() -> Result<()> {
    let env = partitioned("detach in savepoint").await?;
    let (job, rows) = (env.sql().await?, bulk(2000));
    job.batch_execute(&format!("begin; savepoint s; {}", bulk(1))).await?;
    env.execute("alter table o detach partition o_sent").await?;
    let (phantom, kept) = (event_in("o_sent", "sent"), event_in("o", "placed"));
    job.batch_execute(&format!("{rows} rollback to s; {phantom} {kept} {rows}")).await?;
    let mut relay = env.start_relay().await?;
    catch_up(&env, env.name()).await?;
    job.batch_execute("commit").await?;
    assert_eq!(env.next_message().await?.routing_key, "order.placed");
    expect_protocol_1(&mut relay, "public.o is partitioned").await?;
    env.expect_empty_queue().await
}

#[tokio::test]
async fn savepoints_cause_no_fallback_with_a_publication_for_all_tables() -> Result<()> {
    let publication = "create publication everything for all tables with (publish = 'insert')";
    let mut env =
        TestEnv::with_tables("all streamed", publication, &[("postgres.publication", "everything")]).await?;
    stream_early(&mut env).await?;
    let mut relay = env.start_relay().await?;
    let inserts = format!("savepoint s; {} release s;", bulk(1)).repeat(1000);
    env.execute(&format!("begin; {inserts} {} commit", events(1, "kept"))).await?;
    assert_eq!(env.next_message().await?.routing_key, "order.kept");
    expect_protocol_1(&mut relay, "for all tables").await
}

mod versioned {
    use super::*;

    #[tokio::test]
    async fn doctor_notes_what_prevents_streaming() -> Result<()> {
        let env = setup("streaming notes").await?;
        env.execute(
            "create type mood as enum ('calm'); create domain moods as mood[];
             create type pair as (n integer); create domain pairs as pair[]; create schema more",
        )
        .await?;
        let alter = |change: &str| format!("alter table postrider.outbox {change}");
        let mut cases = vec![
            (alter("add extra moods"), None),
            (format!("alter publication {} drop table postrider.command", env.name()), None),
            (alter("drop extra, add extra pairs"), Some("the type public.pair")),
            (alter("drop extra, add extra regclass"), Some("the type regclass")),
        ];
        if env.postgres_version().await? >= 15 {
            cases.push((
                format!("alter publication {} add tables in schema more", env.name()),
                Some("for a schema"),
            ));
        }
        for (change, cause) in cases {
            env.execute(&change).await?;
            let (report, _) = expect(&env.program, "doctor", 0).await?;
            let note = report.lines().find(|line| line.starts_with("note") && line.contains("PR-145"));
            assert_eq!(note.is_some(), cause.is_some(), "{change}: {report}");
            ensure!(note.unwrap_or_default().contains(cause.unwrap_or_default()), "{change}: {report}");
        }
        Ok(())
    }
}
