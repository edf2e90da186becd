//! An exchange of the type `headers`: a queue gets what its binding names, whatever the routing key.

use anyhow::{Context as _, Result};
use testenv::consumer::{Queue, QueueKind, Value};

use crate::support::TestEnv;

#[tokio::test]
async fn a_queue_that_is_bound_by_headers_gets_exactly_its_events() -> Result<()> {
    let settings = [("rabbitmq.exchange_type", "headers"), ("outbox.extra", "event_type:header:event_type")];
    let mut env = TestEnv::with_tables("exchange headers", "select 1", &settings).await?;
    let exchange = env.rig.scope.named("headers");
    env.rig.program = env.rig.program.clone().set("rabbitmq.exchange", &exchange);
    let text = |text: &str| Value::Text(text.to_owned());
    let mut queues = Vec::new();
    for (kind, headers) in [
        ("placed", vec![("event_type", text("placed")), ("aggregate_type", text("order"))]),
        ("eu", vec![("region", text("eu"))]),
        ("rest", vec![]),
    ] {
        let name = env.rig.scope.named(kind);
        let queue = Queue::declare(env.rig.queue.url(), &name, QueueKind::Classic, &[]).await?;
        queue.bind_headers(&exchange, &headers).await?;
        queues.push(queue);
    }
    let mut relay = env.start_relay().await?;
    for (aggregate_type, event_type, region) in [
        ("order", "placed", "eu"),
        ("order", "paid", "us"),
        ("basket", "placed", "eu"),
        ("order", "placed", "us"),
    ] {
        let headers = format!("{{\"region\": \"{region}\"}}");
        let sql = "select postrider.emit($1, '42', $2, '1', headers => $3::text::jsonb)";
        env.sql.execute(sql, &[&aggregate_type, &event_type, &headers]).await?;
    }
    relay.wait_metric("postrider_events_published_total", &[], 4.0).await?;
    for (queue, expected) in queues.iter().zip([
        &["order placed eu", "order placed us"][..],
        &["basket placed eu", "order placed eu"],
        &["basket placed eu", "order paid us", "order placed eu", "order placed us"],
    ]) {
        let mut found = Vec::new();
        while let Some(delivery) = queue.take().await? {
            let words = ["aggregate_type", "event_type", "region"].map(|name| delivery.text(name));
            let words: Option<Vec<_>> = words.into_iter().collect();
            found.push(words.context("find the headers")?.join(" "));
        }
        // Lanes may overtake each other.
        found.sort();
        assert_eq!(found, expected, "{}", queue.name());
    }
    relay.expect_drain().await
}
