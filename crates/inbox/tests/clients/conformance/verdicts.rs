//! What a loop does with each verdict of the inbox.
//!
//! `tests/decisions.json` has the decisions themselves. These scenarios check their effects on the servers.

use std::time::Duration;

use anyhow::Result;
use testenv::consumer::{Message, Value};

use crate::env::{TestEnv, message, text_header, typed};
use crate::loops::{Consumer, Subject};
use crate::project::{Language, Project, run};

pub(super) async fn copies_and_early_messages_are_handled_once(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    let _consumer = subject.start(&env).await?;
    a_duplicate_is_handled_once(&env).await?;
    env.reset().await?;
    a_concurrent_copy_waits_for_the_first(&env).await?;
    env.reset().await?;
    an_early_message_waits_for_its_predecessor(&env).await
}

pub(super) async fn messages_that_cannot_be_handled_are_stored(subject: Subject) -> Result<()> {
    // With this limit, a retry by requeuing would lose the message.
    let env = TestEnv::with_queue(&[("x-delivery-limit", Value::Int(0))]).await?;
    let consumer = subject.start(&env).await?;
    a_mismatch_stops(&env).await?;
    env.reset().await?;
    a_sequence_gap_defers_the_early_message(&env).await?;
    env.reset().await?;
    a_failed_first_number_stays_the_baseline(&env).await?;
    env.reset().await?;
    a_returned_message_has_its_original_route(&env, &consumer).await?;
    env.reset().await?;
    poison_stops_at_once(&env).await?;
    env.reset().await?;
    unusual_properties_can_be_stored(&env).await
}

async fn a_duplicate_is_handled_once(env: &TestEnv) -> Result<()> {
    const ID: &str = r#"it's-"-\-%s-?-$1-é"#;
    let mut sent = Message { body: vec![0, 255], ..message(ID) };
    sent.headers.push(text_header("tenant", "acme"));
    sent.properties.correlation_id = Some("C-1".to_owned());
    env.send([sent.clone(), sent]).await?;
    env.expect_handled(ID).await?;
    let received = "select concat_ws(' ', type, tenant, correlation, body, content_sha256 = sha256(body))
        from handled join postrider.inbox on message_id = id where id <> 'marker'";
    assert_eq!(env.text(received).await?, r"placed acme C-1 \x00ff t");
    Ok(())
}

async fn a_concurrent_copy_waits_for_the_first(env: &TestEnv) -> Result<()> {
    let other_consumer = env.scope.connect().await?;
    for end in ["commit", "rollback"] {
        let claim =
            format!("begin; select postrider.inbox_claim('report-worker', '{end}', content => '{{}}')");
        other_consumer.batch_execute(&claim).await?;
        env.send([message(end)]).await?;
        env.wait_blocked(1).await?;
        other_consumer.batch_execute(end).await?;
    }
    env.expect_handled("rollback").await
}

async fn a_mismatch_stops(env: &TestEnv) -> Result<()> {
    const ROW: &str = "select inbox from postrider.inbox where message_id = 'E-1'";
    env.send([Message { body: Vec::new(), ..message("E-1") }]).await?;
    env.wait_handled(1).await?;
    let row = env.text(ROW).await?;

    env.send([message("E-1")]).await?;
    env.discard_stored("E-1 stopped mismatch").await?;
    assert_eq!(env.text(ROW).await?, row);
    env.expect_handled("E-1").await
}

async fn a_sequence_gap_defers_the_early_message(env: &TestEnv) -> Result<()> {
    env.send([numbered("first", Value::Long(1)), numbered("third", Value::Long(3))]).await?;
    env.wait_stored("third retrying early").await?;
    env.send([("second", 2), ("stale", 1), ("third", 3)].map(|(id, seq)| numbered(id, Value::Int(seq))))
        .await?;
    env.wait_handled(3).await?;
    env.wait_stored("").await?;
    for (id, invalid) in [("zero", Value::Long(0)), ("text", Value::Text("four".to_owned()))] {
        env.send([numbered(id, invalid)]).await?;
        env.discard_stored(&format!("{id} stopped poison")).await?;
    }
    env.expect_handled("first second third").await
}

async fn an_early_message_waits_for_its_predecessor(env: &TestEnv) -> Result<()> {
    env.send([numbered("first", Value::Long(1)), numbered("third", Value::Long(3))]).await?;
    env.wait_handled(1).await?;
    // Another process handles the predecessor a little later, under the same aggregate name.
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(env.text("select count(*) from handled").await?, "1");
    env.execute(
        r"select postrider.inbox_claim('report-worker', 'second', aggregate => 'a\/b\\/42', seq => 2)",
    )
    .await?;
    env.expect_handled("first third").await
}

async fn a_failed_first_number_stays_the_baseline(env: &TestEnv) -> Result<()> {
    env.execute("update card_service set up = false").await?;
    let first = Message { properties: typed("first", "card").properties, ..numbered("", Value::Long(4)) };
    env.send([first, numbered("history", Value::Long(3)), numbered("second", Value::Long(5))]).await?;
    env.wait_stored("first retrying failed, second blocked").await?;
    env.execute("update card_service set up = true").await?;
    env.expect_handled("first second").await
}

/// `parked retry`, `replay --queue` and a shovel publish through the default exchange. Headers name the original route.
async fn a_returned_message_has_its_original_route(env: &TestEnv, consumer: &Consumer) -> Result<()> {
    env.execute("select setval('flaky_calls', 2)").await?;
    let mut returned = typed("returned", "echo");
    returned.headers.push(text_header("postrider_exchange", "shop"));
    returned.headers.push(text_header("postrider_routing_key", "order.placed"));
    env.send([returned]).await?;
    consumer.wait_line("seen returned exchange=shop routing_key=order.placed ").await?;
    env.expect_handled("returned").await
}

async fn poison_stops_at_once(env: &TestEnv) -> Result<()> {
    env.execute("select postrider.inbox_begin('report-worker', 'leased')").await?;
    for (message, stored) in [
        (typed("E-1", "poison"), "E-1 stopped poison"),
        (message(""), "- stopped invalid"),
        (message("E\0"), "- stopped invalid"),
        (message("leased"), "leased stopped poison"),
    ] {
        env.send([message]).await?;
        env.discard_stored(stored).await?;
    }
    env.expect_handled("").await
}

/// Publishes what the test client cannot: nested and floating-point headers, and an id that is not UTF-8.
const PUBLISH_UNUSUAL: &str = r#".venv/bin/python - <<'END'
import os, pika
with pika.BlockingConnection(pika.URLParameters(os.environ["AMQP_URL"])) as connection:
    channel = connection.channel()
    channel.confirm_delivery()
    for id, type in (("E-1", "poison"), (b"E-\xff", "placed")):
        headers = {"price": 9.5, "nested": [{"prices": [9.5]}], "aggregate_type": "a/b\\", "aggregate_id": type}
        properties = pika.BasicProperties(message_id=id, type=type, headers=headers)
        channel.basic_publish("", os.environ["QUEUE"], b"", properties)
END"#;

async fn unusual_properties_can_be_stored(env: &TestEnv) -> Result<()> {
    let mut publish = Project::of_library(Language::Python).await?.shell(PUBLISH_UNUSUAL);
    publish.env("AMQP_URL", env.queue.url()).env("QUEUE", env.queue.name());
    run(publish).await?;
    env.wait_until("select count(*) = 2 from postrider.inbox_deferred where state = 'stopped'").await?;
    let properties =
        "select convert_from(properties, 'utf8') from postrider.inbox_deferred where message_id = 'E-1'";
    let properties = env.text(properties).await?;
    assert!(properties.contains("price") && properties.contains("nested"), "{properties}");
    env.expect_handled("").await
}

fn numbered(id: &str, seq: Value) -> Message {
    let mut numbered = message(id);
    numbered.headers.push(("aggregate_seq".to_owned(), seq));
    numbered
}
