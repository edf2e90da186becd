//! Quoted names, epoch times, headers in `bytea`, priority, expiration, and tables without an aggregate.

use anyhow::Result;

use crate::support::{TestEnv, expect};

const TABLE: &str = r#"create table events (
    "Id" serial primary key, "Type" text default 'placed', "Body" json default '{"Kind": "x"}',
    "At" bigint default 1600000000123, meta bytea, "Priority" int, ttl bigint, exchange text)"#;

const SETTINGS: [(&str, &str); 12] = [
    ("retry.attempts", "1"),
    ("outbox.table", "events"),
    ("outbox.ordered", "false"),
    ("outbox.id", "Id"),
    ("outbox.event_type", r#""Body"->>'Missing'|"Type""#),
    ("outbox.payload", r#""Body""#),
    ("outbox.occurred_at", r#""At"::epoch_ms"#),
    ("outbox.headers", "meta"),
    ("outbox.extra", r#""Priority",ttl"#),
    ("message.id", "e-{id}"),
    ("message.priority", "{Priority}"),
    ("message.expiration", "{ttl}"),
];

#[tokio::test]
async fn shapes_are_published_and_survive_the_quarantine() -> Result<()> {
    let mut env = TestEnv::with_tables("column shapes", TABLE, &SETTINGS).await?;
    env.set("quarantine.auto_retry", "false");
    env.backdate_writes().await?;
    let mut relay = env.start_relay().await?;
    env.execute(
        r#"insert into events (meta, "Priority", ttl, exchange) values
           ('{"tenant": "acme"}', 7, 600000, 'missing'), (null, 256, null, null), (null, null, null, null)"#,
    )
    .await?;
    // Without an aggregate, the two undeliverable events do not block the third.
    let plain = env.wait_message("e-3").await?;
    assert_eq!((plain.properties.priority, &plain.properties.expiration), (None, &None));
    assert_eq!(
        (&*plain.routing_key, plain.text("occurred_at")),
        ("event.placed", Some("2020-09-13T12:26:40.123000Z"))
    );
    let rows = env.wait_states(&[("1", "parked"), ("2", "parked")]).await?;
    assert_eq!(rows[1]["detail"], "message.priority is not an integer from 0 to 255");

    env.execute(&format!("update postrider.quarantine set exchange = '{}'", env.name())).await?;
    env.retry("--id e-1").await?;
    let retried = env.wait_message("e-1").await?;
    assert_eq!(
        (retried.properties.priority, retried.properties.expiration.as_deref()),
        (Some(7), Some("600000"))
    );
    assert_eq!((retried.text("tenant"), &*retried.body), (Some("acme"), &br#"{"Kind": "x"}"#[..]));
    assert_eq!(retried.headers.keys().filter(|name| name.starts_with("postrider_")).count(), 1);

    env.execute(r#"insert into events ("At") values (extract(epoch from now()) * 1000)"#).await?;
    env.wait_message("e-4").await?;
    expect(&env.admin, "replay --since 2021-01-01", 0).await?;
    assert_eq!(env.next_message().await?.message_id(), "e-4");
    env.expect_empty_queue().await?;
    testenv::eventually("the old delivered rows to be pruned", testenv::LIMIT, async || {
        expect(&env.admin, "prune --older-than 1d --yes", 0).await?;
        Ok((env.text(r#"select array_agg("Id" order by "Id")::text from events"#).await? == "{2,4}")
            .then_some(()))
    })
    .await?;
    relay.expect_drain().await?;

    let (_, error) = expect(&env.program.clone().set("outbox.ordered", "true"), "run", 1).await?;
    assert!(error.contains("set outbox.ordered = false"), "{error}");
    Ok(())
}
