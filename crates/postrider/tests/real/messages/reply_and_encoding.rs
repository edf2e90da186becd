//! `message.reply_to` and `message.content_encoding` reach the consumer on every path that an event can take.

use anyhow::Result;
use serde_json::Value;
use testenv::consumer::{Delivery, Queue, QueueKind, Value as Argument};

use crate::support::{TestEnv, expect};

const TABLE: &str = r"create table commands (
    id int primary key, aggregate_type text default 'order', aggregate_id text default gen_random_uuid(),
    event_type text default 'placed', payload bytea default '\x1f8b', occurred_at timestamptz default now(),
    correlation_id text default 'saga', queue text default 'réponses', encoding text default 'gzip', due timestamptz)";

const SETTINGS: [(&str, &str); 7] = [
    ("retry.attempts", "1"),
    ("outbox.table", "commands"),
    ("outbox.extra", "queue,encoding"),
    ("outbox.due", "due"),
    ("message.expiration", "600000"),
    ("message.reply_to", "{queue}"),
    ("message.content_encoding", "{encoding}"),
];

const ROUTE: &str = r#"
[[route]]
events = ["order.audited"]
message.reply_to = "audit.{queue}"
"#;

/// The properties of a row with the table's defaults.
const BOTH: (Option<&str>, Option<&str>) = (Some("réponses"), Some("gzip"));

/// Returns `reply_to` and `content_encoding`, and checks that they have not affected the rest of the message.
fn properties(message: &Delivery) -> (Option<&str>, Option<&str>) {
    assert_eq!(&*message.body, b"\x1f\x8b");
    assert_eq!(message.properties.correlation_id.as_deref(), Some("saga"));
    assert_eq!(
        (message.text("postrider_reply_to"), message.text("postrider_content_encoding")),
        (None, None)
    );
    (message.properties.reply_to.as_deref(), message.properties.content_encoding.as_deref())
}

#[tokio::test]
async fn they_are_previewed_published_replayed_scheduled_and_spilled() -> Result<()> {
    let mut env = TestEnv::with_tables("reply paths", TABLE, &SETTINGS).await?;
    env.set("limits.in_flight_events", "20");
    env.set("limits.spill_bytes", "10000000");
    let mut relay = env.start_relay().await?;
    env.execute("insert into commands (id) values (1)").await?;
    assert_eq!(properties(&env.wait_message("1").await?), BOTH);
    let preview: Value = serde_json::from_str(&expect(&env.admin, "preview --json", 0).await?.0)?;
    let shown = &preview[0]["properties"];
    assert_eq!((shown["reply_to"].as_str(), shown["content_encoding"].as_str()), BOTH);
    expect(&env.admin, "replay --since 2021-01-01", 0).await?;
    assert_eq!(properties(&env.wait_message("1").await?), BOTH);

    env.execute("insert into commands (id, queue, encoding) values (2, null, '')").await?;
    assert_eq!(properties(&env.wait_message("2").await?), (None, None));
    env.execute("insert into commands (id, due) values (3, now() + interval '1 s')").await?;
    assert_eq!(properties(&env.wait_message("3").await?), BOTH);

    // A queue without room rejects the events, so they leave the relay's memory.
    let arguments =
        [("x-max-length", Argument::Long(0)), ("x-overflow", Argument::Text("reject-publish".into()))];
    let full =
        Queue::declare(&env.scope.amqp_url(), &env.scope.named("full"), QueueKind::Classic, &arguments)
            .await?;
    full.bind(env.name(), "#").await?;
    env.execute("insert into commands (id, aggregate_id) select generate_series(11, 70), 'busy'").await?;
    env.wait_rows("the spilled events", |rows| rows.len() >= 30).await?;
    full.delete().await?;
    for id in 11..=70 {
        assert_eq!(properties(&env.wait_message(&id.to_string()).await?), BOTH);
    }
    relay.expect_drain().await
}

#[tokio::test]
async fn they_survive_the_quarantine_for_each_route() -> Result<()> {
    let mut env = TestEnv::with_tables("reply quarantine", TABLE, &SETTINGS).await?;
    env.set("quarantine.auto_retry", "false");
    let file = tempfile::NamedTempFile::new()?.into_temp_path();
    std::fs::write(&file, ROUTE)?;
    env.base.program = env.program.clone().env("POSTRIDER_CONFIG", &file);
    let mut relay = env.start_relay().await?;

    // RabbitMQ accepts its name for direct replies only from a channel that consumes them.
    env.execute(
        "insert into commands (id, aggregate_id, queue, encoding)
         values (1, 'long', 'réponses', repeat('x', 256)), (2, 'direct', 'amq.rabbitmq.reply-to', null)",
    )
    .await?;
    let rows = env.wait_states(&[("long", "parked"), ("direct", "parked")]).await?;
    assert_eq!(rows[0]["detail"], "the property content_encoding has 256 bytes, the limit is 255");
    env.execute("update commands set encoding = 'gzip'").await?;
    expect(&env.admin.clone().env("POSTRIDER_CONFIG", &file), "quarantine retry --id 1 --remap", 0).await?;
    assert_eq!(properties(&env.wait_message("1").await?), BOTH);

    env.queue.unbind(env.name(), "#").await?;
    env.execute("insert into commands (id, event_type) values (3, 'audited')").await?;
    env.wait_rows("the unrouted event", |rows| rows.iter().any(|row| row["message_id"] == "3")).await?;
    let (shown, _) = expect(&env.admin, "quarantine show --id 3", 0).await?;
    assert!(shown.contains("gzip") && shown.contains("audit.réponses"), "{shown}");
    env.queue.bind(env.name(), "#").await?;
    env.retry("--id 3").await?;
    assert_eq!(properties(&env.wait_message("3").await?), BOTH);
    assert_eq!(properties(&env.wait_message("3").await?), (Some("audit.réponses"), None));
    relay.expect_drain().await
}

#[tokio::test]
async fn a_refused_reply_address_is_reported_and_not_blamed_on_the_exchange() -> Result<()> {
    let env = TestEnv::with_tables("direct reply", TABLE, &SETTINGS).await?;
    let constant = env.admin.clone().set("message.reply_to", "amq.rabbitmq.reply-to");
    for command in ["preview", "doctor"] {
        let (stdout, stderr) = expect(&constant, command, 1).await?;
        assert!((stdout + &stderr).contains("message.reply_to is amq.rabbitmq.reply-to"), "{command}");
    }
    env.execute("insert into commands (id, aggregate_id, queue) values (1, 'a', 'amq.rabbitmq.reply-to')")
        .await?;
    let preview: Value = serde_json::from_str(&expect(&env.admin, "preview --json", 1).await?.0)?;
    assert_eq!(preview[0]["action"], "quarantine");

    // RabbitMQ closes the channel with 406. The event is first held by a halted relay, and then quarantined.
    for (scope, command) in [("halt", "status"), ("key", "find --id 1")] {
        let mut relay = env.program.clone().set("quarantine.scope", scope).run()?;
        let watching = env.admin.clone().set("http.listen", relay.http_address().await?);
        let advice = testenv::eventually("the refusal to be named", testenv::LIMIT, async || {
            let output = crate::support::command(&watching, command).await?.stdout;
            Ok(output.contains("RabbitMQ refuses").then_some(output))
        })
        .await?;
        assert!(!advice.contains("declare the exchange") && !advice.contains("is missing"), "{advice}");
        relay.kill().await?;
    }
    Ok(())
}
