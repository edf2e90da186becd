//! Four common faults, each diagnosed by one `find` and resolved with the step that it prints.

use anyhow::{Context as _, Result};
use serde_json::json;
use testenv::consumer::{Queue, QueueKind, Value};
use testenv::relay::Program;
use testenv::{Addresses, RabbitMq, RabbitMqOptions, Scope, eventually};

use super::{emit, find, operator};
use crate::support::{BINARY, LIMIT, TestEnv, expect};

/// Waits until `find` prints all of `texts` for an order, and returns the commands in its next step.
async fn diagnose(operator: &Program, order: &str, texts: &[&str]) -> Result<Vec<String>> {
    let mut page = String::new();
    let waited = eventually(format!("{texts:?}"), LIMIT, async || {
        page = expect(operator, &format!("find --aggregate order/{order}"), 0).await?.0;
        Ok(texts.iter().all(|text| page.contains(text)).then_some(()))
    });
    waited.await.with_context(|| page.clone())?;
    println!("{page}");
    let step = page.lines().find_map(|line| line.strip_prefix("  next: ")).context("find the next step")?;
    let commands = step.split("postrider ").skip(1).filter_map(|rest| rest.split(['(', ')', ';']).next());
    Ok(commands.map(str::to_owned).collect())
}

#[tokio::test]
async fn common_faults_are_diagnosed_with_one_command_and_resolved_without_sql() -> Result<()> {
    let broker =
        RabbitMq::start(RabbitMqOptions { plugins: vec!["rabbitmq_management"], ..Default::default() })
            .await?;
    let shared = Scope::shared("find").await?.addresses().clone();
    let scope = Scope::create(
        Addresses { rabbitmq_port: broker.port(), ctl: broker.ctl().clone(), ..shared },
        "find",
    )
    .await?;
    let mut env = TestEnv::connect(testenv::TestEnv::new(scope, BINARY).await?).await?;
    env.set("quarantine.auto_retry", "false");
    env.set("rabbitmq.management_url", &broker.management_url().context("the plugin is enabled")?);
    env.set("retry.attempts", "1");
    env.set("retry.max_ms", "500");
    let (url, exchange, operator) = (env.scope.amqp_url(), env.name(), operator(&env).await?);
    env.queue.unbind(exchange, "#").await?;
    env.queue.bind(exchange, "order.*").await?;
    let limit = [("x-max-length", Value::Int(1)), ("x-overflow", Value::Text("reject-publish".to_owned()))];
    let billing = Queue::declare(&url, "billing", QueueKind::Classic, &limit).await?;
    billing.bind(exchange, "oder.*").await?;
    let mut relay = env.start_relay().await?;

    // Billing's binding has a typo, and another queue receives the event.
    let id = emit(&env, "1", "placed", "").await?;
    let command =
        diagnose(&operator, "1", &[&format!("delivered\torder.placed\t{exchange}\n")]).await?.remove(0);
    billing.bind(exchange, "order.*").await?;
    expect(&operator, &command.replace("NAME", "billing"), 0).await?;
    assert_eq!((billing.depth().await?, env.queue.depth().await?), (1, 1));

    // That event has filled the queue.
    let waiting = emit(&env, "2", "placed", "").await?;
    assert!(diagnose(&operator, "2", &["pending", "the queue \"billing\" is full"]).await?.is_empty());
    assert_eq!(billing.wait_take(LIMIT).await?.message_id(), id);
    let command = diagnose(&operator, "2", &["delivered", "inbox list", "billing"]).await?.remove(0);

    // The queue is purged.
    billing.purge().await?;
    expect(&operator, &command.replace("NAME", "billing"), 0).await?;
    assert_eq!(billing.wait_take(LIMIT).await?.message_id(), waiting);
    relay.expect_drain().await?;

    // The routing key template has a typo, so no queue is bound.
    let typo = |program: &Program| program.clone().set("rabbitmq.routing_key", "orders.{event_type}");
    let mut relay = typo(&env.program).run()?;
    let id = emit(&env, "3", "placed", "").await?;
    diagnose(&typo(&operator), "3", &["quarantined\torders.placed\t(none)", "correct rabbitmq.routing_key"])
        .await?;
    let retry = diagnose(&operator, "3", &["the configuration now gives"]).await?.remove(0);
    // This relay has not been restarted.
    let accept = "--accept-difference rabbitmq.routing_key";
    assert!(expect(&operator, &retry, 2).await?.1.contains(accept));
    expect(&operator, &format!("{retry} {accept}"), 0).await?;
    assert_eq!(billing.wait_take(LIMIT).await?.message_id(), id);
    assert_eq!(find(&operator, "--aggregate order/3").await?[0]["queues"], json!(["billing", exchange]));

    // No queue at all is bound for the event.
    emit(&env, "4", "placed", "").await?;
    for command in diagnose(&typo(&operator), "4", &["quarantined", "(none)"]).await? {
        expect(&operator, &command.replace("NAME", "shipping"), 0).await?;
    }
    let shipping = Queue::existing(&url, "shipping");
    eventually("the event", LIMIT, async || Ok(shipping.depth().await.ok().filter(|depth| *depth == 1)))
        .await?;
    relay.terminate(LIMIT).await.map(drop)
}
