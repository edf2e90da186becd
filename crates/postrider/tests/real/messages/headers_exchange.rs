//! Routing through an exchange of type `headers`.

use anyhow::{Context as _, Result};
use testenv::consumer::{Queue, QueueKind, Value};

use crate::support::TestEnv;

#[tokio::test]
async fn queues_receive_only_events_with_matching_headers() -> Result<()> {
    let settings = [("rabbitmq.exchange_type", "headers"), ("outbox.extra", "event_type:header:event_type")];
    let mut env = TestEnv::with_tables("exchange headers", "select 1", &settings).await?;
    let exchange = env.scope.named("headers");
    env.program = env.program.clone().set("rabbitmq.exchange", &exchange);
    let text = |text: &str| Value::Text(text.to_owned());
    let mut queues = Vec::new();
    for (kind, headers) in [
        ("placed", vec![("event_type", text("placed")), ("aggregate_type", text("order"))]),
        ("eu", vec![("region", text("eu"))]),
        ("rest", vec![]),
    ] {
        let name = env.scope.named(kind);
        let queue = Queue::declare(env.queue.url(), &name, QueueKind::Classic, &[]).await?;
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
            let values = ["aggregate_type", "event_type", "region"].map(|name| delivery.text(name));
            let values: Option<Vec<_>> = values.into_iter().collect();
            found.push(values.context("find the headers")?.join(" "));
        }
        // Events of different aggregates may arrive in any order.
        found.sort();
        assert_eq!(found, expected, "{}", queue.name());
    }
    relay.expect_drain().await
}
