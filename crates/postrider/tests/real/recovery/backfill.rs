//! `init --existing` publishes rows that predate the slot, in order and before newer events, and can be
//! resumed.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};
use testenv::Scope;
use testenv::consumer::{Consumer, Delivery, Value};

use crate::support::{LIMIT, TestEnv, expect};

const SCHEMA: &str = include_str!("../../../../../sql/schema.sql");

/// A database whose outbox has rows and no slot.
async fn with_existing_rows(test: &str, rows: u32) -> Result<TestEnv> {
    let mut env = TestEnv::uninitialized(Scope::shared(test).await?).await?;
    env.admin = env.admin.clone().set("limits.in_flight_events", "1000");
    env.execute(SCHEMA).await?;
    // Insert in reverse, so that the physical order differs from the event order.
    env.execute(&write(rows, "order by n desc")).await?;
    Ok(env)
}

/// An INSERT of `rows` events across 40 aggregates, with increasing sequence numbers.
fn write(rows: u32, order: &str) -> String {
    format!(
        "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, aggregate_seq)
         select 'order', n % 40, 'placed', json_build_object('n', n),
           n / 40 + 1 + coalesce((select max(aggregate_seq) from postrider.outbox), 0)
         from generate_series(0, {rows} - 1) n {order}"
    )
}

/// Checks that every row arrived and that first deliveries are in order. Returns the number of duplicates.
async fn check_deliveries(env: &TestEnv, arrived: &[Delivery]) -> Result<usize> {
    let rows = env.sql.query("select id::text from postrider.outbox", &[]).await?;
    let written: BTreeSet<String> = rows.iter().map(|row| row.get(0)).collect();
    let mut first = BTreeSet::new();
    let mut last: BTreeMap<&str, i64> = BTreeMap::new();
    for delivery in arrived {
        ensure!(written.contains(delivery.message_id()), "{delivery:?} matches no row");
        if !first.insert(delivery.message_id().to_owned()) {
            continue;
        }
        let Some(Value::Long(number)) = delivery.headers.get("aggregate_seq") else {
            anyhow::bail!("{delivery:?} has no number")
        };
        let before = last.insert(delivery.text("aggregate_id").context("find the aggregate")?, *number);
        ensure!(before.is_none_or(|before| before < *number), "{before:?} came before {number}");
    }
    ensure!(first == written, "{} of {} rows have arrived", first.len(), written.len());
    Ok(arrived.len() - first.len())
}

#[tokio::test]
async fn existing_rows_are_delivered_first_and_once() -> Result<()> {
    let env = with_existing_rows("existing rows", 2500).await?;
    let consumer = Consumer::start(&env.queue).await?;
    let (planned, _) = expect(&env.admin, "init --existing publish --dry-run", 0).await?;
    ensure!(planned.contains("-- existing rows: 2500 would be sent first"), "{planned}");
    // The application keeps writing during the backfill.
    let writer = env.scope.connect().await?;
    let live = async {
        for _ in 0..40 {
            writer.batch_execute(&write(40, "")).await?;
        }
        anyhow::Ok(())
    };
    let (sent, written) = tokio::join!(expect(&env.admin, "init --existing publish", 0), live);
    let ((printed, _), ()) = (sent?, written?);
    ensure!(
        printed.contains("\nexisting rows: ") && printed.ends_with(" sent\nnext: postrider run\n"),
        "{printed}"
    );
    env.grant().await?;
    let mut relay = env.start_relay().await?;
    consumer.wait_distinct(2500 + 1600, LIMIT).await.with_context(|| relay.log_text())?;
    assert_eq!(check_deliveries(&env, &consumer.deliveries()).await?, 0);
    relay.expect_drain().await?;
    // Running the command again has no effect.
    let (printed, _) = expect(&env.admin, "init --existing publish", 0).await?;
    ensure!(!printed.contains("created"), "{printed}");
    env.expect_empty_queue().await
}

#[tokio::test]
async fn interrupted_backfill_must_finish_before_the_relay_runs() -> Result<()> {
    let env = with_existing_rows("existing killed", 12_000).await?;
    let consumer = Consumer::start(&env.queue).await?;
    // Without extra lanes, the bound on duplicates does not depend on the speed of the machine.
    let program = env.admin.clone().set("rabbitmq.extra_lanes", "0");
    let mut backfill = program.start(&["init", "--existing", "publish"])?;
    consumer.wait_distinct(4000, LIMIT).await.with_context(|| backfill.log_text())?;
    backfill.kill().await?;
    env.grant().await?;
    env.execute(&write(40, "")).await?;
    let (_, stderr) = expect(&env.program.clone().set("recover.auto", "false"), "run", 1).await?;
    ensure!(
        stderr.contains("rows older than the slot")
            && stderr.contains("cure: postrider init --existing publish"),
        "{stderr}"
    );
    expect(&env.admin, "init", 1).await?;
    let (examined, _) = expect(&env.admin, "doctor", 1).await?;
    ensure!(examined.contains("rows older than the slot"), "{examined}");
    expect(&env.admin, "init --existing publish", 0).await?;
    let mut relay = env.start_relay().await?;
    consumer.wait_distinct(12_040, LIMIT).await.with_context(|| relay.log_text())?;
    let duplicates = check_deliveries(&env, &consumer.deliveries()).await?;
    println!("{duplicates} were duplicates");
    // Duplicates are limited to the events in flight, the read-ahead and the current page.
    ensure!(duplicates <= 4000, "{duplicates} of 12,040 were duplicates");
    relay.expect_drain().await
}

#[tokio::test]
async fn interrupted_backfill_can_be_skipped() -> Result<()> {
    let env = with_existing_rows("existing skipped", 12_000).await?;
    let consumer = Consumer::start(&env.queue).await?;
    let mut backfill = env.admin.start(&["init", "--existing", "publish"])?;
    consumer.wait_distinct(1000, LIMIT).await.with_context(|| backfill.log_text())?;
    backfill.kill().await?;
    drop(consumer);
    let (printed, _) = expect(&env.admin, "init --existing skip", 0).await?;
    ensure!(printed.contains("backfill abandoned: "), "{printed}");
    assert_eq!(env.text("select count(*)::text from postrider.existing").await?, "0");
    env.queue.purge().await?;
    env.grant().await?;
    env.expect_delivery().await
}

/// Frameworks mark rows as sent with an UPDATE, which changes their physical order.
#[tokio::test]
async fn rows_with_equal_timestamps_are_ordered_by_numeric_id() -> Result<()> {
    let mut env = TestEnv::uninitialized(Scope::shared("existing numbers").await?).await?;
    env.admin = env.admin.clone().set("outbox.table", "public.outbox");
    env.execute(
        "create table public.outbox (id bigint, aggregate_type text, aggregate_id text, event_type text,
               payload text, occurred_at timestamptz default '2026-01-01', sent boolean);
             insert into public.outbox select n, 'order', '1', 'placed', '' from generate_series(8, 11) n;
             update public.outbox set sent = true where id in (8, 10)",
    )
    .await?;
    expect(&env.admin, "init --existing publish", 0).await?;
    for id in ["8", "9", "10", "11"] {
        assert_eq!(env.next_message().await?.message_id(), id);
    }
    Ok(())
}

mod extended {
    use super::*;

    /// An old poller, a cleanup job or a table rewrite may change the rows during the backfill.
    #[tokio::test]
    async fn concurrent_table_changes_do_not_affect_the_backfill() -> Result<()> {
        let env = with_existing_rows("existing changed", 6000).await?;
        let consumer = Consumer::start(&env.queue).await?;
        let mut backfill = env.admin.start(&["init", "--existing", "publish"])?;
        consumer.wait_distinct(500, LIMIT).await.with_context(|| backfill.log_text())?;
        let (_, stderr) = expect(&env.admin, "init --existing skip", 1).await?;
        ensure!(stderr.contains("they are being sent"), "{stderr}");
        env.execute("update postrider.outbox set event_version = 2 where aggregate_seq % 2 = 0").await?;
        backfill.kill().await?;
        let rows = "alter table postrider.outbox add column done boolean default false;
            create table kept as select * from postrider.outbox; delete from postrider.outbox where aggregate_seq % 3 = 0";
        env.execute(rows).await?;
        env.execute("vacuum full postrider.outbox").await?;
        expect(&env.admin, "init --existing publish", 0).await?;
        consumer.wait_distinct(6000, LIMIT).await?;
        env.execute("truncate postrider.outbox; insert into postrider.outbox select * from kept").await?;
        check_deliveries(&env, &consumer.deliveries()).await.map(drop)
    }
}
