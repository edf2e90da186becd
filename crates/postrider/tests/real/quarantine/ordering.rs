//! A quarantined aggregate keeps its order across restarts, retries and failover.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::{Context as _, Result};
use nix::sys::signal::Signal;
use serde_json::json;
use testenv::consumer::{Consumer, Delivery, Properties, Queue, QueueKind, Value};
use testenv::oracle::Slot;
use testenv::{Sql, eventually};
use tokio_postgres::types::PgLsn;

use crate::support::{LIMIT, RelayProcess, Row, TestEnv, expect, observe_for, states};

/// Commits one event and returns its id.
async fn write(sql: &Sql, aggregate: &str, seq: u32, routing_key: Option<&str>) -> Result<String> {
    let row = sql
        .query_one(
            "insert into postrider.outbox
               (aggregate_type, aggregate_id, event_type, payload, aggregate_seq, routing_key)
             values ('order', $1, 'placed', '\"p4yl04d\"', $2, $3) returning id::text",
            &[&aggregate, &i64::from(seq), &routing_key],
        )
        .await
        .context("write an event")?;
    Ok(row.get(0))
}

/// The sequence numbers of an aggregate's events, in order of arrival.
fn arrived(deliveries: &[Delivery], aggregate: &str) -> Vec<i64> {
    let seq = |delivery: &Delivery| match delivery.headers.get("aggregate_seq") {
        Some(Value::Long(seq)) => *seq,
        other => panic!("invalid aggregate_seq: {other:?}"),
    };
    deliveries.iter().filter(|delivery| delivery.text("aggregate_id") == Some(aggregate)).map(seq).collect()
}

#[tokio::test]
async fn retry_keeps_the_order_while_new_events_arrive() -> Result<()> {
    let mut env = TestEnv::new("parked").await?;
    env.set("quarantine.auto_retry", "false");
    env.program = env.program.clone().set("retry.attempts", "1");
    let name = env.name().to_owned();
    env.queue.unbind(&name, "#").await?;
    env.queue.bind(&name, "order.#").await?;
    let consumer = Consumer::start(&env.queue).await?;
    let mut relay = env.start_relay().await?;
    for seq in 1..=5 {
        write(&env.sql, "a", seq, (seq == 2).then_some("nowhere")).await?;
    }
    let rows = env.wait_states(&[("a", "parked"); 4]).await?;
    let seq = |row: &Row| row["headers"]["aggregate_seq"].clone();
    let found: Vec<_> = rows.iter().map(|row| (row["reason"].clone(), seq(row))).collect();
    let expected = [("unrouted", 2), ("follower", 3), ("follower", 4), ("follower", 5)];
    assert_eq!(found, expected.map(|(reason, seq)| (json!(reason), json!(seq))));
    consumer.wait_distinct(1, LIMIT).await?;
    assert_eq!(arrived(&consumer.deliveries(), "a"), [1]);
    env.wait_acknowledged().await?;
    relay.expect_drain().await?;

    let mut relay = env.start_relay().await?;
    write(&env.sql, "a", 6, None).await?;
    env.wait_states(&[("a", "parked"); 5]).await?;
    assert_eq!(arrived(&consumer.deliveries(), "a"), [1]);

    // Add the missing binding, then retry while this and other aggregates receive new events.
    env.queue.bind(&name, "nowhere").await?;
    let (writer, others) = (env.scope.connect().await?, env.scope.connect().await?);
    let own = async {
        for seq in 7..=300 {
            write(&writer, "a", seq, None).await?;
        }
        anyhow::Ok(())
    };
    let other = async {
        for seq in 1..=300 {
            write(&others, &format!("other {}", seq % 7), seq, None).await?;
        }
        anyhow::Ok(())
    };
    let retry = async {
        env.wait_rows("newer events parked as well", |rows| rows.len() >= 20).await?;
        consumer.wait_distinct(12, LIMIT).await?;
        env.retry("--aggregate order/a").await
    };
    tokio::try_join!(own, other, retry)?;
    consumer.wait_distinct(600, LIMIT).await?;
    env.wait_acknowledged().await?;
    let rows = env.wait_rows("none undelivered", |rows| states(rows).iter().all(|row| row.1 == "delivered"));
    let stored = rows.await?.len();
    // The aggregate is no longer parked, so its next event bypasses the quarantine.
    relay.wait_metric("postrider_quarantine_events", &[], 0.0).await?;
    relay.expect_quarantined(0, 0).await?;
    write(&env.sql, "a", 301, None).await?;
    consumer.wait_distinct(601, LIMIT).await?;
    env.wait_acknowledged().await?;
    let rows = env.rows().await?;
    assert_eq!(rows.len(), stored, "it went straight through");

    let deliveries = consumer.stop().await?;
    assert_eq!(arrived(&deliveries, "a"), (1..=301).collect::<Vec<_>>(), "each once and in order");
    for other in 0..7 {
        let expected: Vec<i64> = (1..=300).filter(|seq| seq % 7 == other).collect();
        assert_eq!(arrived(&deliveries, &format!("other {other}")), expected);
    }
    let at = |of: &str| deliveries.iter().position(|delivery| delivery.message_id() == of);
    let sent: HashMap<_, _> =
        deliveries.iter().map(|sent| (sent.message_id(), sent.text("postrider_position"))).collect();
    for row in &rows {
        let id = row["message_id"].as_str().context("an id")?;
        assert!(at(id).is_some(), "{id} was delivered");
        assert_eq!(sent[id], row["position"].as_str(), "its own position");
    }
    // Other aggregates were delivered while this one was parked.
    let second = deliveries.iter().position(|one| {
        one.text("aggregate_id") == Some("a") && one.headers["aggregate_seq"] == Value::Long(2)
    });
    let before = &deliveries[..second.context("its second event")?];
    assert!(before.len() >= 12, "others flowed while it was parked: {}", before.len());
    relay.expect_drain().await
}

/// Binds a full queue to `routing_key`, so that the broker nacks every event on that route.
async fn full_queue(env: &TestEnv, routing_key: &str) -> Result<Queue> {
    let arguments =
        [("x-max-length", Value::Int(1)), ("x-overflow", Value::Text("reject-publish".to_owned()))];
    let name = env.scope.named("full");
    let queue = Queue::declare(&env.scope.amqp_url(), &name, QueueKind::Classic, &arguments).await?;
    queue.bind(env.name(), routing_key).await?;
    let outgoing = testenv::consumer::Message {
        properties: Properties::default(),
        headers: Vec::new(),
        body: b"in the way".to_vec(),
    };
    testenv::consumer::publish(&env.scope.amqp_url(), "", &name, vec![outgoing]).await?;
    Ok(queue)
}

fn commit_lsn(row: &Row) -> Option<PgLsn> {
    row["commit_lsn"].as_str()?.parse().ok()
}

#[tokio::test]
async fn discarded_and_delivered_rows_are_not_resent_after_a_crash() -> Result<()> {
    let mut env = TestEnv::new("discarded").await?;
    env.set("quarantine.auto_retry", "false");
    env.program = env.program.clone().set("retry.attempts", "1").set("retry.max_ms", "300");
    let name = env.name().to_owned();
    env.queue.unbind(&name, "#").await?;
    env.queue.bind(&name, "order.#").await?;
    let full = full_queue(&env, "full").await?;
    let mut relay = env.start_relay().await?;
    let before = env.wait_acknowledged().await?;
    // This event stays outstanding and keeps the slot from advancing.
    let oldest = write(&env.sql, "waits", 1, Some("full")).await?;
    eventually("a rejection", LIMIT, async || {
        let nacks = relay.metrics().await?.sum("postrider_events_retried_total", &[("reason", "nacked")])?;
        Ok((nacks > 0.0).then_some(()))
    })
    .await?;
    write(&env.sql, "discarded", 1, Some("nowhere")).await?;
    write(&env.sql, "discarded", 2, None).await?;
    let delivered = write(&env.sql, "retried", 1, Some("elsewhere")).await?;
    write(&env.sql, "parked", 1, Some("nowhere")).await?;
    env.wait_rows("four rows", |rows| rows.len() == 4).await?;
    env.queue.bind(&name, "elsewhere").await?;
    env.retry("--aggregate order/retried").await?;
    expect(&env.admin, "quarantine discard --aggregate order/discarded --yes", 0).await?;
    let expected = [
        ("discarded", "discarded"),
        ("discarded", "discarded"),
        ("retried", "delivered"),
        ("parked", "parked"),
    ];
    let rows = env.wait_states(&expected).await?;
    assert_eq!(env.next_message().await?.message_id(), delivered);
    relay.wait_log("executed: discard", LIMIT).await?;
    // The discarded aggregate is delivered directly again. The slot has not passed any of the rows.
    let live = write(&env.sql, "discarded", 3, None).await?;
    env.wait_message(&live).await?;
    let slot = Slot::read(&env.sql, &name).await?.context("the slot")?;
    let above = |row| commit_lsn(row).is_some_and(|lsn| lsn > slot.confirmed_flush_lsn);
    assert!(rows.iter().all(above), "{slot:?}");
    assert!(slot.confirmed_flush_lsn >= before.confirmed_flush_lsn);
    relay.kill().await?;
    env.wait_slot_free().await?;

    let mut relay = env.start_relay().await?;
    // A later event arrives again, which shows that the quarantined events have been reread.
    env.wait_message(&live).await?;
    assert_eq!(env.wait_states(&expected).await?, rows, "nothing stored twice, nothing changed");
    full.purge().await?;
    assert_eq!(full.wait_take(LIMIT).await?.message_id(), oldest);
    env.wait_acknowledged().await?;
    assert_eq!(env.rows().await?, rows);
    relay.wait_metric("postrider_events_quarantined_total", &[], 0.0).await?;
    relay.wait_metric("postrider_quarantine_events", &[], 1.0).await?;
    env.expect_empty_queue().await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn relay_that_lost_its_slot_cannot_write_quarantine_rows() -> Result<()> {
    let env = TestEnv::new("lost to another").await?;
    let mut first = env.start_relay().await?;
    // This lock blocks the first relay in the middle of its quarantine transaction.
    let lock = env.scope.connect().await?;
    let name = env.name();
    lock.batch_execute(&format!("begin; select from postrider.relay where slot = '{name}' for update"))
        .await?;
    env.execute(
        "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, headers)
             values ('order', '1', 'placed', '\"p4yl04d\"', '{\"CC\": 1}')",
    )
    .await?;
    first.wait_log("event quarantined", LIMIT).await?;
    let waits = format!(
        "select count(*)::text from pg_stat_activity where datname = '{name}' and wait_event_type = 'Lock'
           and query not like '%acknowledged_lsn%'"
    );
    eventually("the insert to block", LIMIT, async || Ok((env.text(&waits).await? == "1").then_some(())))
        .await?;
    first.signal(Signal::SIGSTOP)?;
    let holder = format!("select active_pid::text from pg_replication_slots where slot_name = '{name}'");
    let walsender = env.text(&holder).await?;
    env.execute(&format!("select pg_terminate_backend({walsender})")).await?;
    env.wait_slot_free().await?;
    // With scope `halt` the second relay stores nothing, so any row would come from the first.
    let mut second = RelayProcess::start(&env.program.clone().set("quarantine.scope", "halt"))?;
    second.wait_log("slot streams from", LIMIT).await?;
    assert_ne!(env.text(&holder).await?, walsender);
    lock.batch_execute("rollback").await?;
    first.signal(Signal::SIGCONT)?;
    first.wait_reason("standby", LIMIT).await?;
    second.wait_reason("held", LIMIT).await?;
    observe_for(Duration::from_millis(500)).await;
    assert!(env.rows().await?.is_empty());
    first.wait_metric("postrider_events_quarantined_total", &[], 0.0).await?;
    // The first relay stores the event after it has taken the slot back.
    second.expect_drain().await?;
    first.wait_ready(LIMIT).await?;
    env.wait_states(&[("1", "parked")]).await?;
    env.wait_acknowledged().await?;
    first.expect_drain().await
}
