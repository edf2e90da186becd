//! Transactions that the server streams before their commit, and the fallback to protocol 1.

mod fallback;
mod full_server;
mod migrations;
mod obstacles;
mod random;
mod sessions;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use testenv::consumer::{Consumer, Queue, QueueKind, Value};
use testenv::oracle::Slot;
use testenv::{Link, Postgres, PostgresOptions, Protocol, eventually};

use super::encodings;
use super::unsendable_rows::UNTRANSLATABLE;
use crate::support::{LIMIT, RelayProcess, TestEnv, observe_for, wait_blocking_error};

const PAUSED: &str = "streaming of large transactions is paused";
const REPLACED: &str = "a new walsender continues the session";
const NOT_STREAMED: &str = "read at their commit, and not streamed";
const RESUMED: &str = "resuming the streaming";
/// The relay cannot hold this many events of [`events`].
const TOO_MANY: usize = 400;

/// Makes the server stream every transaction above 64 kB, and lets the relay hold 100 kB.
async fn stream_early(env: &mut TestEnv) -> Result<()> {
    env.set("limits.in_flight_bytes", "200000");
    env.execute(
        "create table bulk (n integer, large text);
         do $$ begin
           execute format('alter database %I set logical_decoding_work_mem = 64', current_database());
         end $$",
    )
    .await
}

async fn setup(test: &str) -> Result<TestEnv> {
    let mut env = TestEnv::new(test).await?;
    stream_early(&mut env).await?;
    Ok(env)
}

/// For a test that counts pauses or waits for their end. The server can also stream the catalog changes of other databases,
/// as empty blocks, and their WAL postpones the return.
async fn setup_alone(test: &str) -> Result<(Postgres, TestEnv)> {
    let server = Postgres::start(PostgresOptions::for_sharing()).await?;
    let mut env = TestEnv::on_server(&server, test).await?;
    stream_early(&mut env).await?;
    Ok((server, env))
}

fn events(count: usize, event_type: &str) -> String {
    format!(
        "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload)
         select 'order', n % 50, '{event_type}', to_json(n) from generate_series(1, {count}) n;"
    )
}

/// About 500 of these rows fill a block.
fn bulk(rows: usize) -> String {
    format!("insert into bulk select generate_series(1, {rows});")
}

/// Waits until the server has streamed this many transactions to the relay.
async fn wait_streamed(env: &TestEnv, transactions: i64) -> Result<()> {
    let query = "select from pg_stat_replication_slots where slot_name = $1 and stream_txns >= $2";
    eventually(format!("{transactions} streamed transactions"), LIMIT, async || {
        // The walsender reports its statistics when it has more to do.
        env.execute(&bulk(1)).await?;
        Ok(env.sql.query_opt(query, &[&env.name(), &transactions]).await?.map(drop))
    })
    .await
}

/// Waits until the slot has passed everything that was written, including the changes of open transactions.
async fn catch_up(env: &TestEnv, slot: &str) -> Result<()> {
    let commit = "insert into bulk values (0) returning pg_current_wal_insert_lsn()";
    let end = env.sql.query_one(commit, &[]).await?.get(0);
    Slot::wait(&env.sql, slot, "at the end", LIMIT, |slot| slot.confirmed_flush_lsn > end).await.map(drop)
}

async fn wait_replacements(relay: &RelayProcess, count: usize) -> Result<()> {
    let replaced = async || Ok((relay.count_lines(REPLACED) >= count).then_some(()));
    eventually(format!("{count} new walsenders"), LIMIT, replaced).await.with_context(|| relay.log_text())
}

#[tokio::test]
async fn an_open_transaction_holds_up_neither_events_nor_the_slot_nor_a_stop() -> Result<()> {
    let (_server, env) = setup_alone("open stream").await?;
    let (mut relay, open) = (env.start_relay().await?, env.sql().await?);
    env.execute(&format!("begin; {} {} rollback", events(10, "lost"), bulk(2000))).await?;
    open.batch_execute(&format!("begin; {} {}", events(1, "late"), bulk(2000))).await?;
    let id = env.write_event().await?;
    assert_eq!(env.next_message().await?.message_id(), id);
    wait_streamed(&env, 1).await?;
    env.wait_acknowledged().await?;
    relay.expect_drain().await?;
    assert_eq!(relay.count_lines(PAUSED) + relay.count_lines("drain timeout"), 0, "{}", relay.log_text());
    env.expect_empty_queue().await?;

    let mut relay = env.start_relay().await?;
    open.batch_execute("commit").await?;
    assert_eq!(env.next_message().await?.routing_key, "order.late");
    relay.expect_drain().await
}

#[tokio::test]
async fn published_rows_of_other_tables_count_in_positions_without_a_fallback() -> Result<()> {
    let env = setup("shared stream").await?;
    let alter = format!("alter publication {}", env.name());
    env.execute(&format!(
        "alter table bulk replica identity full;
         {alter} add table bulk; {alter} set (publish = 'insert, update, delete')"
    ))
    .await?;
    let mut relay = env.start_relay().await?;
    let (rows, event) = (bulk(2000), events(1, "placed"));
    env.execute(&format!("{rows} update bulk set n = 0; delete from bulk; {event}")).await?;
    assert_eq!(env.next_message().await?.position().context("a position")?.index, 6000);
    relay.wait_metric("postrider_events_ignored_total", &[("op", "other_table")], 2000.0).await?;
    relay.wait_log("the publication also has the table public.bulk", LIMIT).await?;
    assert_eq!(relay.count_lines(PAUSED), 0);
    assert_eq!([NOT_STREAMED, REPLACED].map(|text| relay.count_lines(text)), [1, 0], "{}", relay.log_text());
    relay.expect_drain().await
}

#[tokio::test]
async fn rows_of_another_table_pause_streaming_only_once_it_is_published() -> Result<()> {
    let (_server, env) = setup_alone("joining table").await?;
    let mut relay = env.start_relay().await?;
    let transaction = format!("{} {}", bulk(2000), events(1, "placed"));
    env.execute(&transaction).await?;
    assert_eq!(env.next_message().await?.position().context("a position")?.index, 0);
    wait_streamed(&env, 1).await?;
    assert_eq!(relay.count_lines(PAUSED), 0, "{}", relay.log_text());

    env.execute(&format!("alter publication {} add table bulk", env.name())).await?;
    env.execute(&transaction).await?;
    assert_eq!(env.next_message().await?.position().context("a position")?.index, 2000);
    wait_replacements(&relay, 1).await?;
    assert_eq!(relay.count_lines(PAUSED), 1, "{}", relay.log_text());
    relay.expect_drain().await
}

#[tokio::test]
async fn a_logical_message_is_rolled_back_with_a_large_savepoint() -> Result<()> {
    let mut env = setup("streamed message").await?;
    env.set("outbox.message_prefix", "events");
    let mut relay = env.start_relay().await?;
    let [lost, kept] = ["lost", "kept"].map(|event_type| {
        format!(
            "select pg_logical_emit_message(true, 'events', json_build_object(
               'aggregate_type', 'order', 'aggregate_id', '1', 'event_type', '{event_type}', 'payload', 1)::text);"
        )
    });
    let open = env.sql().await?;
    open.batch_execute(&format!("begin; savepoint s; {lost} {}", bulk(2000))).await?;
    env.wait_message(&env.write_event().await?).await?;
    open.batch_execute(&format!("rollback to s; {kept} commit")).await?;
    assert_eq!(env.next_message().await?.routing_key, "order.kept");
    relay.expect_drain().await
}

#[tokio::test]
async fn a_command_keeps_waiting_for_an_unconfirmed_event_across_a_fallback() -> Result<()> {
    let mut env = setup("decide and switch").await?;
    env.set("quarantine.auto_retry", "false");
    let broker = Link::start(env.scope.addresses().rabbitmq_port, Protocol::Amqp)?;
    env.program = env.program.clone().set("rabbitmq.url", broker.through(&env.scope.amqp_url()));
    env.set("retry.attempts", "1");
    let mut relay = env.start_relay().await?;
    env.queue.unbind(env.name(), "#").await?;
    env.execute("select postrider.emit('invoice', '1', 'sent', '1')").await?;
    env.wait_states(&[("1", "parked")]).await?;
    env.queue.bind(env.name(), "#").await?;
    broker.stall();
    env.retry("--all --no-wait").await?;
    let is_sent = async || {
        let status = relay.status().await?;
        Ok((status["quarantine"]["events"] == 1 && status["outstanding"]["windows"] == 1).then_some(()))
    };
    eventually("the event to be sent again", LIMIT, is_sent).await?;

    let mut discard = env.admin.start(&["quarantine", "discard", "--all", "--yes"])?;
    env.wait_states(&[("1", "discarded")]).await?;
    env.execute(&format!("{} {}", events(TOO_MANY, "large"), bulk(1000))).await?;
    wait_replacements(&relay, 1).await?;
    observe_for(Duration::from_secs(1)).await;
    ensure!(discard.is_running()?, "the command did not wait for the confirm:\n{}", discard.log_text());
    broker.resume();
    discard.wait_exit(LIMIT).await?;
    env.wait_states(&[("1", "delivered")]).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn without_a_spare_walsender_the_relay_falls_back_in_a_new_session_and_keeps_it() -> Result<()> {
    let mut options = PostgresOptions::for_sharing();
    options.settings.push(("max_wal_senders".to_owned(), "1".to_owned()));
    let server = Postgres::start(options).await?;
    let mut env = TestEnv::on_server(&server, "one walsender").await?;
    stream_early(&mut env).await?;
    let (mut relay, consumer) = (env.start_relay().await?, Consumer::start(&env.queue).await?);
    env.execute(&format!("{} {}", events(TOO_MANY, "large"), bulk(1000))).await?;
    relay.wait_log("remains paused", LIMIT).await?;
    env.write_event().await?;
    consumer.wait_distinct(TOO_MANY + 1, LIMIT).await?;
    env.wait_acknowledged().await?;
    assert_eq!(relay.count_lines("the replication slot streams from"), 2, "{}", relay.log_text());
    relay.expect_drain().await
}

mod versioned {
    use super::*;

    /// The slot cannot advance, so a new session would repeat every event.
    #[tokio::test]
    async fn new_walsenders_repeat_nothing_beside_a_full_queue_and_a_standby() -> Result<()> {
        let (_server, env) = setup_alone("replacement").await?;
        let rejects =
            [("x-max-length", Value::Long(0)), ("x-overflow", Value::Text("reject-publish".into()))];
        let full = env.scope.named("full");
        Queue::declare(env.queue.url(), &full, QueueKind::Classic, &rejects).await?;
        let (mut relay, consumer) = (env.start_relay().await?, Consumer::start(&env.queue).await?);
        let mut standby = RelayProcess::start(&env.program)?;
        standby.wait_reason("standby", LIMIT).await?;
        env.execute(&format!(
            "select postrider.emit('stuck', '1', 'placed', '1', exchange => '', routing_key => '{full}')"
        ))
        .await?;
        env.execute(&events(10, "before")).await?;
        for _ in 0..3 {
            env.execute(&format!("{} {}", events(TOO_MANY, "large"), bulk(1000))).await?;
        }
        wait_replacements(&relay, 2).await?;
        env.execute(&format!("{} {}", events(10, "after"), bulk(2000))).await?;
        wait_streamed(&env, 2).await?;
        consumer.wait_distinct(3 * TOO_MANY + 20, LIMIT).await?;
        assert_eq!(
            (consumer.count(), relay.count_lines(PAUSED)),
            (3 * TOO_MANY + 20, 1),
            "{}",
            relay.log_text()
        );
        standby.expect_drain().await?;
        relay.expect_drain().await
    }

    /// The server would stream the transaction without the row of the new partition.
    #[tokio::test]
    async fn a_partition_that_is_attached_during_a_rolled_back_savepoint_loses_no_event() -> Result<()> {
        let tables =
            "create table o (id uuid default gen_random_uuid(), aggregate_type text, aggregate_id text,
              event_type text, payload json) partition by list (event_type);
            create table o_placed partition of o for values in ('placed');
            create table o_paid (like o)";
        // The relay meets the transaction while it is open, or after the partition has been dropped again.
        for is_open in [true, false] {
            let mut env =
                TestEnv::with_tables("stale catalog", tables, &[("outbox.table", "public.o")]).await?;
            stream_early(&mut env).await?;
            let open = env.sql().await?;
            open.batch_execute(&format!("begin; savepoint s; {}", bulk(1))).await?;
            env.execute("alter table o attach partition o_paid for values in ('paid')").await?;
            let (rows, event) = (bulk(2000), events(1, "paid").replace("postrider.outbox", "o"));
            open.batch_execute(&format!("{rows} rollback to s; release s; {event} {rows}")).await?;
            if !is_open {
                open.batch_execute("commit; drop table o_paid").await?;
            }
            // This commit flushes the WAL.
            env.execute(&bulk(1)).await?;
            let mut relay = RelayProcess::start(&env.program)?;
            relay.wait_log(NOT_STREAMED, LIMIT).await?;
            open.batch_execute("commit").await?;
            assert_eq!(env.next_message().await?.routing_key, "order.paid");
            relay.expect_drain().await?;
        }
        Ok(())
    }

    #[tokio::test]
    async fn an_unsendable_row_blocks_the_slot_only_if_it_is_committed() -> Result<()> {
        let mut env = encodings::setup("streamed error", ["d", "r"], "encoding 'EUC_JP' locale 'C'").await?;
        stream_early(&mut env).await?;
        let unsendable = events(1, "bad").replace("to_json(n)", UNTRANSLATABLE);
        let consumer = Consumer::start(&env.queue).await?;
        for (round, end) in [(1, "rollback"), (2, "commit")] {
            // In the second round, the walsender exits while the relay is still busy with the earlier events.
            let rate = if round == 1 { "100000" } else { "100" };
            let program = env
                .program
                .clone()
                .set("limits.events_per_second", rate)
                .set("limits.in_flight_events", "10");
            let mut relay = RelayProcess::start(&program)?;
            relay.wait_ready(LIMIT).await?;
            env.execute(&events(200, "earlier")).await?;
            env.execute(&format!("begin; {unsendable} {}", bulk(2000))).await?;
            // This commit flushes the WAL.
            env.sql().await?.batch_execute("create table flushed (); drop table flushed").await?;
            wait_replacements(&relay, 1).await?;
            env.execute(end).await?;
            env.write_event().await?;
            if end == "commit" {
                env.apply_fixes(&wait_blocking_error(&mut relay, &["SQLSTATE 22P05"]).await?).await?;
            }
            consumer.wait_distinct(round * 201, LIMIT).await?;
            relay.expect_drain().await?;
            assert_eq!(consumer.count(), round * 201, "{}", relay.log_text());
        }
        Ok(())
    }
}
