//! A retry sends the stored message unchanged, or with the edits that an operator has made to its row.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use serde_json::json;
use testenv::consumer::Delivery;

use crate::support::{LIMIT, Row, TestEnv, expect};

/// Updates an aggregate's quarantine rows with only the privileges of `postrider_operator`.
async fn edit(env: &TestEnv, set: &str, aggregate: &str) -> Result<()> {
    let changed = format!(
        "begin; set local role OPERATOR_ROLE;
         update postrider.quarantine set {set} where aggregate_id = '{aggregate}'; commit"
    );
    env.execute(&changed).await
}

/// Writes an event with an invalid `value` in `column`.
async fn write(env: &TestEnv, aggregate: &str, column: &str, value: &str) -> Result<()> {
    let event_type = if column == "event_type" { "" } else { "event_type, " };
    let placed = if column == "event_type" { "" } else { "'placed', " };
    env.execute(&format!(
        "insert into postrider.outbox (aggregate_type, aggregate_id, payload, {event_type}{column})
             values ('order', '{aggregate}', '\"p4yl04d\"', {placed}{value})"
    ))
    .await
}

fn row_of<'a>(rows: &'a [Row], aggregate: &str) -> &'a Row {
    rows.iter().find(|row| row["aggregate_id"] == aggregate).expect("its row")
}

#[tokio::test]
async fn repaired_rows_are_delivered_and_invalid_rows_are_parked_again() -> Result<()> {
    let env = TestEnv::new("edited").await?;
    env.execute("alter table postrider.outbox alter column event_type drop not null").await?;
    let mut relay = env.start_relay().await?;
    write(&env, "key", "routing_key", "repeat('r', 256)").await?;
    write(&env, "type", "event_type", "null").await?;
    write(&env, "id", "headers", "'{\"CC\": \"p4yl04d\"}'").await?;
    write(&env, "same", "routing_key", "repeat('s', 256)").await?;
    write(&env, "worse", "routing_key", "repeat('t', 256)").await?;
    write(&env, "as it is", "headers", "'{\"deep\": {\"p4yl04d\": 1}}'").await?;
    let before = env.wait_rows("six rows", |rows| rows.len() == 6).await?;
    edit(&env, "routing_key = 'order.edited'", "key").await?;
    edit(&env, "event_type = 'placed', routing_key = 'order.placed'", "type").await?;
    edit(&env, "message_id = 'edited', headers = '{\"cc\": \"p4yl04d\", \"n\": 7}', body = 'p4yl04d'", "id")
        .await?;
    edit(&env, "routing_key = 'order.edited', headers = '{\"h\": {\"deep\": \"p4yl04d\"}}'", "worse").await?;
    let (printed, stderr) = expect(&env.admin, "quarantine retry --all", 1).await?;
    for part in
        ["6 events", "short_string: the routing key has 256 bytes", "bad_header: the header \"h\" is nested"]
    {
        assert!(printed.contains(part), "expected {part:?} in {printed}");
    }
    assert!(printed.ends_with("3 delivered, 3 quarantined again\n"), "{printed}");
    assert!(stderr.contains("fix the cause, then retry"), "{stderr}");

    let mut delivered = BTreeMap::new();
    for _ in 0..3 {
        let delivery = env.next_message().await?;
        delivered.insert(delivery.text("postrider_position").context("a position")?.to_owned(), delivery);
    }
    let sent = |aggregate: &str| {
        let row = row_of(&before, aggregate);
        let delivery = &delivered[row["position"].as_str().expect("text")];
        (row, delivery)
    };
    let (row, delivery) = sent("key");
    assert_eq!(
        (delivery.message_id(), &*delivery.routing_key),
        (row["message_id"].as_str().expect("text"), "order.edited")
    );
    assert_eq!(delivery.body, b"\"p4yl04d\"");
    let (row, delivery) = sent("type");
    assert_eq!(
        (delivery.message_id(), &*delivery.routing_key),
        (row["message_id"].as_str().expect("text"), "order.placed")
    );
    assert_eq!(delivery.properties.message_type.as_deref(), Some("placed"));
    let (_, delivery) = sent("id");
    assert_eq!((delivery.message_id(), &*delivery.body), ("edited", &b"p4yl04d"[..]));
    assert_eq!(delivery.text("cc"), Some("p4yl04d"));
    let names: Vec<_> = delivery.headers.keys().filter(|name| *name != "x-delivery-count").collect();
    assert_eq!(names, ["cc", "n", "postrider_position"], "the headers as they were written, and our own");

    let rows = env
        .wait_rows("all retries to finish", |rows| {
            rows.iter().filter(|row| row["state"] == "delivered").count() == 3
                && rows.iter().all(|row| row["state"] != "released")
        })
        .await?;
    for (aggregate, reason, phrases) in [
        ("same", "short_string", "256 bytes"),
        ("worse", "bad_header", "the header \"h\" is nested"),
        ("as it is", "bad_header", "the header \"deep\" is nested"),
    ] {
        let row = row_of(&rows, aggregate);
        assert_eq!((&row["state"], &row["reason"]), (&json!("parked"), &json!(reason)), "{row}");
        assert!(row["detail"].as_str().is_some_and(|detail| detail.contains(phrases)), "{row}");
        let line =
            relay.wait_log(&format!("position={} ", row["position"].as_str().expect("text")), LIMIT).await?;
        assert!(line.contains("quarantined"), "{line}");
    }
    assert_eq!(relay.count_lines("parked again"), 3, "{}", relay.log_text());
    relay.wait_metric("postrider_quarantine_events", &[], 3.0).await?;
    env.expect_empty_queue().await?;
    relay.expect_drain().await
}

/// Valid events of every kind, as aggregate, table, columns and values.
const ROWS: [(&str, &str, &str, &str); 7] = [
    ("plain", "postrider.outbox", "payload", "'{ \"p4yl04d\" :  1.0, \"p4yl04d\" : null }'"),
    ("null", "postrider.outbox", "event_version", "7"),
    (
        "full",
        "postrider.outbox",
        "payload, headers, occurred_at, aggregate_seq, correlation_id, causation_id, traceparent,
         content_type, event_version",
        "'[]', '{\"text\": \"é\\n\\u0001\", \"empty\": \"\", \"long\": 9223372036854775807,
            \"least\": -9223372036854775808, \"more\": 9223372036854775808, \"fraction\": 1.50, \"yes\": true,
            \"no\": false, \"nothing\": null, \"event_versions\": 3, \"Event_version\": 4}',
         '2026-03-04 05:06:07.89+05:30', 9223372036854775807, 'cörrelation', 'causation',
         '00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01', 'application/vnd.order+json; v=7',
         -2147483648",
    ),
    ("ancient", "postrider.outbox", "payload, occurred_at", "'\"\"', '0044-03-15 12:00:00+00 BC'"),
    ("binary", "postrider.binary", "payload", "'\\x00ff7034796c30346400'"),
    ("nothing", "postrider.binary", "payload", "''"),
    ("words", "postrider.words", "payload", "E'p4yl04d é\\n\\\\x00'"),
];

/// Inserts and deletes all of [`ROWS`], with the same ids on every call.
async fn write_all(env: &TestEnv) -> Result<()> {
    for (aggregate, table, columns, values) in ROWS {
        let id = format!("md5('{aggregate}')::uuid");
        let at = if columns.contains("occurred_at") {
            ("", "")
        } else {
            ("occurred_at, ", "'2026-01-02 03:04:05.6Z', ")
        };
        env.execute(&format!(
            "insert into {table} (id, aggregate_type, aggregate_id, event_type, {}{columns})
                 values ({id}, 'order', '{aggregate}', 'placed', {}{values});
                 delete from {table}",
            at.0, at.1
        ))
        .await?;
    }
    Ok(())
}

/// Receives one message per row, keyed by aggregate.
async fn take_all(env: &TestEnv) -> Result<BTreeMap<String, Delivery>> {
    let mut all = BTreeMap::new();
    while all.len() < ROWS.len() {
        let delivery = env.next_message().await?;
        all.insert(delivery.text("aggregate_id").context("an aggregate")?.to_owned(), delivery);
    }
    env.expect_empty_queue().await?;
    Ok(all)
}

#[tokio::test]
async fn retried_message_equals_the_directly_delivered_one() -> Result<()> {
    let mut env = TestEnv::new("unaltered").await?;
    env.set("quarantine.auto_retry", "false");
    let name = env.name().to_owned();
    for (table, payload) in [("binary", "bytea"), ("words", "text")] {
        env.execute(&format!(
            "create table postrider.{table} (like postrider.outbox including all);
                 alter table postrider.{table} alter payload type {payload} using null;
                 alter publication {name} add table postrider.{table}"
        ))
        .await?;
    }
    env.program = env
        .program
        .clone()
        .set("outbox.table", "postrider.outbox,postrider.binary,postrider.words")
        .set("retry.attempts", "1");
    let mut relay = env.start_relay().await?;
    write_all(&env).await?;
    let direct = take_all(&env).await?;

    env.queue.unbind(&name, "#").await?;
    write_all(&env).await?;
    let rows = env.wait_rows("all rows", |rows| rows.len() == ROWS.len()).await?;
    env.wait_acknowledged().await?;
    env.queue.bind(&name, "#").await?;
    env.retry("--all").await?;
    let retried = take_all(&env).await?;
    for (aggregate, mut direct) in direct {
        let mut retried = retried[&aggregate].clone();
        let take_position = |delivery: &mut Delivery| {
            delivery.headers.remove("x-delivery-count");
            delivery.headers.remove("postrider_position")
        };
        let (before, position) = (take_position(&mut direct), take_position(&mut retried));
        assert_ne!(before, position);
        assert_eq!(retried.text("aggregate_id"), Some(&*aggregate));
        let row = row_of(&rows, &aggregate);
        let text = position.map(|position| format!("{position}"));
        assert_eq!(text, Some(format!("S {}", row["position"])), "a retry keeps the original position");
        assert_eq!(retried.properties, direct.properties, "{aggregate}");
        assert_eq!(retried.headers, direct.headers, "{aggregate}");
        assert_eq!(retried.body, direct.body, "{aggregate}");
        assert_eq!((&retried.exchange, &retried.routing_key), (&direct.exchange, &direct.routing_key));
    }
    relay.wait_metric("postrider_quarantine_events", &[], 0.0).await?;
    relay.expect_drain().await
}
