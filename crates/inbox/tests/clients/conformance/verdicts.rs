//! What a loop does with each verdict of the inbox.
//!
//! `tests/decisions.json` has the decisions themselves. These scenarios check their effects on the servers.

use std::time::Duration;

use anyhow::Result;
use testenv::LIMIT;
use testenv::consumer::{Message, Value, publish};

use super::failures;
use crate::env::{TestEnv, message, text_header, typed};
use crate::loops::{Consumer, Subject};

pub(super) async fn copies_and_early_messages_are_handled_once(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    let _consumer = subject.start_with(&env, |settings| settings.early_wait = LIMIT).await?;
    a_duplicate_is_handled_once(&env).await?;
    env.reset().await?;
    a_concurrent_copy_waits_for_the_first(&env).await?;
    env.reset().await?;
    an_early_message_waits_for_its_predecessor(&env).await
}

pub(super) async fn messages_that_cannot_be_handled_are_parked(subject: Subject) -> Result<()> {
    // With this limit, a retry by requeuing would lose the message.
    let env = TestEnv::with_queue(&[("x-delivery-limit", Value::Int(0))]).await?;
    let consumer = subject.parking().start(&env).await?;
    a_mismatch_is_parked(&env).await?;
    env.reset().await?;
    a_sequence_gap_parks_the_early_message(&env).await?;
    env.reset().await?;
    a_parked_first_number_stays_the_baseline(&env).await?;
    env.reset().await?;
    a_resent_message_has_its_original_route(&env, &consumer).await?;
    env.reset().await?;
    a_shovelled_message_has_its_original_route(&env, &consumer).await?;
    env.reset().await?;
    failures::failures_are_retried_with_backoff_and_then_parked(&env).await?;
    env.reset().await?;
    failures::poison_is_parked_at_once(&env).await?;
    env.reset().await?;
    failures::unusual_properties_can_be_parked(&env).await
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

async fn a_mismatch_is_parked(env: &TestEnv) -> Result<()> {
    const ROW: &str = "select inbox from postrider.inbox where message_id = 'E-1'";
    env.send([Message { body: Vec::new(), ..message("E-1") }]).await?;
    env.wait_handled(1).await?;
    let row = env.text(ROW).await?;

    let mut changed = message("E-1");
    changed.headers.push(text_header("tenant", "acme"));
    changed.properties.expiration = Some("3600000".to_owned());
    env.send([changed]).await?;
    let parked = env.expect_parked("E-1", "mismatch").await?;
    assert_eq!(parked.body, b"{}");
    assert_eq!(parked.properties, message("E-1").properties, "only the expiration is removed");
    for (header, expected) in [
        ("tenant", "acme"),
        ("inbox_parked_consumer", "report-worker"),
        ("inbox_parked_queue", env.queue.name()),
        ("inbox_parked_exchange", ""),
        ("inbox_parked_routing_key", env.queue.name()),
    ] {
        assert_eq!(parked.text(header), Some(expected), "{header}");
    }
    assert!(matches!(parked.headers.get("inbox_parked_first_failure"), Some(Value::Timestamp(1..))));
    assert_eq!(env.text(ROW).await?, row);
    env.expect_handled("E-1").await
}

async fn a_sequence_gap_parks_the_early_message(env: &TestEnv) -> Result<()> {
    env.send([numbered("first", Value::Long(1)), numbered("third", Value::Long(3))]).await?;
    env.expect_parked("third", "early").await?;
    env.send([("second", 2), ("stale", 1), ("third", 3)].map(|(id, seq)| numbered(id, Value::Int(seq))))
        .await?;
    for (id, invalid) in [("zero", Value::Long(0)), ("text", Value::Text("four".to_owned()))] {
        env.send([numbered(id, invalid)]).await?;
        env.expect_parked(id, "poison").await?;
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

async fn a_parked_first_number_stays_the_baseline(env: &TestEnv) -> Result<()> {
    env.execute("update card_service set up = false").await?;
    let first = Message { properties: typed("first", "card").properties, ..numbered("", Value::Long(4)) };
    let messages = [first, numbered("second", Value::Long(5))];
    env.send(messages.clone()).await?;
    env.expect_parked("first", "exhausted").await?;
    env.expect_parked("second", "early").await?;
    env.execute("update card_service set up = true").await?;
    env.send(messages.into_iter().chain([numbered("history", Value::Long(3))])).await?;
    env.expect_handled("first second").await
}

/// `parked retry` and `replay --queue` publish through the default exchange, and name the original route in headers.
async fn a_resent_message_has_its_original_route(env: &TestEnv, consumer: &Consumer) -> Result<()> {
    env.send([typed("E-1", "echo"), typed("E-2", "poison")].map(|mut resent| {
        resent.headers.push(text_header("postrider_exchange", "shop"));
        resent.headers.push(text_header("postrider_routing_key", "order.placed"));
        resent
    }))
    .await?;
    consumer.wait_line("exchange=shop routing_key=order.placed ").await?;
    let parked = env.expect_parked("E-2", "poison").await?;
    assert_eq!(parked.text("inbox_parked_exchange"), Some("shop"));
    assert_eq!(parked.text("inbox_parked_routing_key"), Some("order.placed"));
    Ok(())
}

/// A shovel publishes a parked message through the default exchange, with the headers that it has.
async fn a_shovelled_message_has_its_original_route(env: &TestEnv, consumer: &Consumer) -> Result<()> {
    let exchange = env.scope.name();
    env.queue.bind(exchange, "order.paid").await?;
    publish(env.queue.url(), exchange, "order.paid", vec![typed("E-1", "poison")]).await?;
    // The message is parked twice. Its new type then makes the handler print the route.
    for event_type in ["poison", "echo"] {
        let parked = env.expect_parked("E-1", "poison").await?;
        // The test client cannot send every type of header that a broker adds.
        let headers = parked.headers.into_iter().filter(|(name, _)| !name.starts_with("x-")).collect();
        env.reset().await?;
        env.send([Message { headers, ..typed("E-1", event_type) }]).await?;
    }
    consumer.wait_line(&format!("seen E-1 exchange={exchange} routing_key=order.paid ")).await?;
    env.expect_handled("E-1").await
}

fn numbered(id: &str, seq: Value) -> Message {
    let mut numbered = message(id);
    numbered.headers.push(("aggregate_seq".to_owned(), seq));
    numbered
}
