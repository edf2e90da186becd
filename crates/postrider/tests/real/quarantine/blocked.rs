//! A full queue or a refused destination delays only its own events.

use anyhow::Result;
use testenv::consumer::{Consumer, Queue, QueueKind, Value};

use super::retries::{full_queue, setup, write};
use crate::support::{LIMIT, TestEnv, count_states, expect};

#[tokio::test]
async fn a_retry_into_a_full_queue_does_not_block_other_retries() -> Result<()> {
    let mut env = setup("blocked retry").await?;
    env.set("quarantine.auto_retry", "false");
    env.set("retry.max_ms", "500");
    let mut relay = env.start_relay().await?;
    write(&env, 1, 600, "nowhere").await?;
    let invoice = env.text("select postrider.emit('invoice', '2', 'sent', '{}')::text").await?;
    let payment = env.text("select postrider.emit('payment', '3', 'made', '{}')::text").await?;
    env.wait_rows("all rows", |rows| rows.len() == 602).await?;
    let full = full_queue(&env).await?;
    env.retry("--aggregate order/1 --no-wait").await?;
    relay.wait_log("RabbitMQ refuses events of this route", LIMIT).await?;

    env.queue.bind(env.name(), "invoice.#").await?;
    env.retry("--aggregate invoice/2").await?;
    env.wait_message(&invoice).await?;
    relay.expect_drain().await?;
    env.set("quarantine.auto_retry", "true");
    env.queue.bind(env.name(), "payment.#").await?;
    let mut relay = env.start_relay().await?;
    env.wait_message(&payment).await?;

    let unlimited =
        Queue::declare(env.queue.url(), &env.scope.named("large"), QueueKind::Classic, &[]).await?;
    unlimited.bind(env.name(), "nowhere").await?;
    full.delete().await?;
    env.wait_rows("all delivered", |rows| count_states(rows).get("delivered") == Some(&602)).await?;
    let consumer = Consumer::start(&unlimited).await?;
    consumer.wait_distinct(600, LIMIT).await?;
    let mut order: Vec<_> =
        consumer.stop().await?.iter().map(|one| one.headers["aggregate_seq"].clone()).collect();
    order.dedup();
    assert_eq!(order, (1..=600).map(Value::Long).collect::<Vec<_>>());
    unlimited.delete().await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn a_replay_that_the_broker_refuses_does_not_hold_the_slot_back() -> Result<()> {
    let mut env = TestEnv::new("refused replay").await?;
    env.set("quarantine.auto_retry", "false");
    env.set("retry.attempts", "100000");
    let mut relay = env.start_relay().await?;
    write(&env, 10, 3, "order.placed").await?;
    env.wait_acknowledged().await?;
    relay.expect_drain().await?;
    env.wait_slot_free().await?;
    // The command's user may write to the default exchange, but the relay's user may not.
    expect(&env.admin, &format!("replay --all --no-wait --queue {} --bind #", env.queue.name()), 0).await?;
    let (user, own, ctl) = (env.scope.named("user"), format!("^{}$", env.name()), env.scope.ctl());
    ctl.add_user(&user, "br0ker-secret").await?;
    ctl.set_permissions(env.scope.vhost(), &user, [&own, &own, "^$"]).await?;
    env.program = env.program.clone().set("rabbitmq.url", env.scope.amqp_url_for(&user, "br0ker-secret"));
    let mut relay = env.start_relay().await?;

    let rows = env.wait_rows("the copies", |rows| count_states(rows).get("parked") == Some(&30)).await?;
    assert_eq!(rows[0]["reason"], "channel_closed");
    env.wait_message(&env.write_event().await?).await?;
    env.wait_acknowledged().await?;
    relay.expect_drain().await
}

mod extended {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use anyhow::ensure;

    use super::*;

    #[tokio::test]
    async fn a_slowly_drained_queue_causes_few_copies_in_the_other_queue_of_its_route() -> Result<()> {
        const EVENTS: usize = 400;
        let mut env = TestEnv::new("slow queue").await?;
        env.set("limits.in_flight_events", "100");
        env.set("limits.spill_bytes", "100000000");
        let limit = [("x-max-length", Value::Long(50)), ("x-overflow", Value::Text("reject-publish".into()))];
        let slow =
            Queue::declare(env.queue.url(), &env.scope.named("slow"), QueueKind::Classic, &limit).await?;
        slow.bind(env.name(), "#").await?;
        let healthy = Consumer::start(&env.queue).await?;
        let mut relay = env.start_relay().await?;
        write(&env, 100, 4, "order.placed").await?;
        relay.wait_log("spilling: ", LIMIT).await?;
        let mut taken = BTreeSet::new();
        while taken.len() < EVENTS {
            taken.insert(slow.wait_take(LIMIT).await?.message_id().to_owned());
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        healthy.wait_distinct(EVENTS, LIMIT).await?;
        let copies = healthy.stop().await?.len();
        println!("{copies} copies of {EVENTS} events");
        ensure!(copies < 3 * EVENTS, "{copies} copies of {EVENTS} events");
        slow.delete().await?;
        relay.expect_drain().await
    }
}
