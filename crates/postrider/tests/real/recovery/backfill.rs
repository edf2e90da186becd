//! Rows that are in the outbox before the slot: sent first, once, in order, also when that is interrupted.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};
use testenv::Scope;
use testenv::consumer::{Consumer, Delivery, Value};

use crate::support::{LIMIT, TestEnv, expect};

const SCHEMA: &str = include_str!("../../../../../sql/schema.sql");

/// A database whose outbox has rows and no slot.
async fn filled(test: &str, rows: u32) -> Result<TestEnv> {
    let mut env = TestEnv::uninitialized(Scope::shared(test).await?).await?;
    env.rig.admin = env.rig.admin.clone().set("limits.in_flight_events", "1000");
    env.execute(SCHEMA).await?;
    // The youngest of an aggregate come first in the table.
    env.execute(&write(rows, "order by n desc")).await?;
    Ok(env)
}

/// The next events of 40 aggregates, numbered by aggregate.
fn write(rows: u32, order: &str) -> String {
    format!(
        "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, aggregate_seq)
         select 'order', n % 40, 'placed', json_build_object('n', n),
           n / 40 + 1 + coalesce((select max(aggregate_seq) from postrider.outbox), 0)
         from generate_series(0, {rows} - 1) n {order}"
    )
}

/// Every row of the table has arrived, those of an aggregate in order at first; how many came again.
async fn judge(env: &TestEnv, arrived: &[Delivery]) -> Result<usize> {
    let rows = env.sql.query("select id::text from postrider.outbox", &[]).await?;
    let written: BTreeSet<String> = rows.iter().map(|row| row.get(0)).collect();
    let mut first = BTreeSet::new();
    let mut last: BTreeMap<&str, i64> = BTreeMap::new();
    for delivery in arrived {
        ensure!(written.contains(delivery.message_id()), "{delivery:?} is of no row");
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
async fn existing_rows_come_first_and_once() -> Result<()> {
    let env = filled("existing rows", 2500).await?;
    let consumer = Consumer::start(&env.rig.queue).await?;
    let (planned, _) = expect(&env.rig.admin, "init --existing publish --dry-run", 0).await?;
    ensure!(planned.contains("-- existing rows: 2500 would be sent first"), "{planned}");
    // The application goes on writing.
    let writer = env.rig.sql().await?;
    let live = async {
        for _ in 0..40 {
            writer.batch_execute(&write(40, "")).await?;
        }
        anyhow::Ok(())
    };
    let (sent, written) = tokio::join!(expect(&env.rig.admin, "init --existing publish", 0), live);
    let ((printed, _), ()) = (sent?, written?);
    ensure!(
        printed.contains("\nexisting rows: ") && printed.ends_with(" sent\nnext: postrider run\n"),
        "{printed}"
    );
    env.rig.grant().await?;
    let mut relay = env.start_relay().await?;
    consumer.wait_distinct(2500 + 1600, LIMIT).await.with_context(|| relay.log_text())?;
    assert_eq!(judge(&env, &consumer.deliveries()).await?, 0);
    relay.expect_drain().await?;
    // The same again changes nothing.
    let (printed, _) = expect(&env.rig.admin, "init --existing publish", 0).await?;
    ensure!(!printed.contains("created"), "{printed}");
    env.expect_empty_queue().await
}

#[tokio::test]
async fn an_interrupted_sending_goes_on_before_anything_else() -> Result<()> {
    let env = filled("existing killed", 12_000).await?;
    let consumer = Consumer::start(&env.rig.queue).await?;
    let mut sending = env.rig.admin.start(&["init", "--existing", "publish"])?;
    consumer.wait_distinct(4000, LIMIT).await.with_context(|| sending.log_text())?;
    sending.kill().await?;
    env.rig.grant().await?;
    env.execute(&write(40, "")).await?;
    let (_, said) = expect(&env.rig.program, "run", 1).await?;
    ensure!(
        said.contains("rows of before the slot") && said.contains("cure: postrider init --existing publish"),
        "{said}"
    );
    expect(&env.rig.admin, "init", 1).await?;
    let (examined, _) = expect(&env.rig.admin, "doctor", 1).await?;
    ensure!(examined.contains("rows of before the slot"), "{examined}");
    expect(&env.rig.admin, "init --existing publish", 0).await?;
    let mut relay = env.start_relay().await?;
    consumer.wait_distinct(12_040, LIMIT).await.with_context(|| relay.log_text())?;
    let again = judge(&env, &consumer.deliveries()).await?;
    println!("{again} came again");
    // What was in flight, what was read ahead, and the page that was begun.
    ensure!(again <= 4000, "{again} of 12,040 came again");
    relay.expect_drain().await
}

/// What an old poller, a clean-up or a rewrite of the table does meanwhile changes nothing of what is sent.
#[tokio::test]
async fn what_becomes_of_the_rows_meanwhile_does_not_matter() -> Result<()> {
    let env = filled("existing changed", 6000).await?;
    let consumer = Consumer::start(&env.rig.queue).await?;
    let mut sending = env.rig.admin.start(&["init", "--existing", "publish"])?;
    consumer.wait_distinct(500, LIMIT).await.with_context(|| sending.log_text())?;
    let (_, said) = expect(&env.rig.admin, "init --existing skip", 1).await?;
    ensure!(said.contains("they are being sent"), "{said}");
    env.execute("update postrider.outbox set event_version = 2 where aggregate_seq % 2 = 0").await?;
    sending.kill().await?;
    let rows = "alter table postrider.outbox add column done boolean default false;
        create table kept as select * from postrider.outbox; delete from postrider.outbox where aggregate_seq % 3 = 0";
    env.execute(rows).await?;
    env.execute("vacuum full postrider.outbox").await?;
    expect(&env.rig.admin, "init --existing publish", 0).await?;
    consumer.wait_distinct(6000, LIMIT).await?;
    env.execute("truncate postrider.outbox; insert into postrider.outbox select * from kept").await?;
    judge(&env, &consumer.deliveries()).await.map(drop)
}

#[tokio::test]
async fn an_interrupted_sending_can_be_given_up() -> Result<()> {
    let env = filled("existing skipped", 12_000).await?;
    let consumer = Consumer::start(&env.rig.queue).await?;
    let mut sending = env.rig.admin.start(&["init", "--existing", "publish"])?;
    consumer.wait_distinct(1000, LIMIT).await.with_context(|| sending.log_text())?;
    sending.kill().await?;
    drop(consumer);
    let (printed, _) = expect(&env.rig.admin, "init --existing skip", 0).await?;
    ensure!(printed.contains("given up: "), "{printed}");
    assert_eq!(env.text("select count(*)::text from postrider.existing").await?, "0");
    env.rig.queue.purge().await?;
    env.rig.grant().await?;
    env.expect_delivery().await
}

/// Frameworks mark their rows as sent, and an UPDATE moves them in the table.
#[tokio::test]
async fn rows_of_one_time_come_by_their_numbers() -> Result<()> {
    let mut env = TestEnv::uninitialized(Scope::shared("existing numbers").await?).await?;
    env.rig.admin = env.rig.admin.clone().set("outbox.table", "public.outbox");
    env.execute(
        "create table public.outbox (id bigint, aggregate_type text, aggregate_id text, event_type text,
               payload text, occurred_at timestamptz default '2026-01-01', sent boolean);
             insert into public.outbox select n, 'order', '1', 'placed', '' from generate_series(8, 11) n;
             update public.outbox set sent = true where id in (8, 10)",
    )
    .await?;
    expect(&env.rig.admin, "init --existing publish", 0).await?;
    for id in ["8", "9", "10", "11"] {
        assert_eq!(env.next_message().await?.message_id(), id);
    }
    Ok(())
}
