//! Aggregates keep their order while a full queue nacks events or a missing binding returns them.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use testenv::consumer::{Consumer, QueueKind, Value};
use testenv::eventually;
use testenv::oracle::{Fault, Verdict};
use testenv::writer::Backlog;
use tokio::time::sleep;

use crate::support::{LIMIT, Options, Scenario, TestEvent, run_scenario};

/// For how long the consumer is slow.
const SLOW: Duration = Duration::from_secs(8);
/// High enough that no event is ever quarantined.
const ATTEMPTS: &str = "100000";

fn small_queue(kind: QueueKind) -> Options {
    let arguments =
        vec![("x-max-length", Value::Long(20)), ("x-overflow", Value::Text("reject-publish".to_owned()))];
    Options { queue: kind, arguments, ..Options::default() }.set("retry.attempts", ATTEMPTS)
}

/// Five aggregates with 300 events each.
fn orders() -> Backlog {
    Backlog { transactions: 300, events: 5, orders: 5, ..Backlog::default() }
}

/// A consumer that takes one message at a time, with a new connection for each.
async fn consume_slowly(scenario: &mut Scenario, time: Duration) -> Result<()> {
    let started = Instant::now();
    while started.elapsed() < time {
        scenario.taken.extend(scenario.env.queue.take().await?);
    }
    Ok(())
}

/// Publishes a backlog while `inject_fault` runs, then drains the queue and returns the oracle's verdict.
async fn run_with_backlog(
    name: &str,
    options: Options,
    inject_fault: impl AsyncFnOnce(&mut Scenario) -> Result<()>,
) -> Result<Verdict> {
    let mut found = Verdict::default();
    run_scenario(name, options, async |scenario| {
        scenario.start_relay().await?;
        scenario.env.write_backlog(&orders()).await?;
        inject_fault(scenario).await?;
        let metrics = scenario.relay().metrics().await?;
        let retried = |reason| metrics.sum("postrider_events_retried_total", &[("reason", reason)]);
        println!(
            "{name}: {} taken slowly, {} refused, {} returned",
            scenario.taken.len(),
            retried("nacked")?,
            retried("unrouted")?
        );
        scenario.consumer = Some(Consumer::start(&scenario.env.queue).await?);
        found = scenario.run_oracle(&[], LIMIT).await?.0;
        scenario.stop_relay(LIMIT).await
    })
    .await?;
    println!("{name}: {} out of order", found.out_of_order.len());
    Ok(found)
}

async fn ensure_refused(scenario: &Scenario) -> Result<()> {
    let relay = scenario.relays.last().context("find a relay")?;
    eventually("events to be refused", LIMIT, async || {
        let metrics = relay.metrics().await?;
        let refused = metrics.sum("postrider_events_retried_total", &[("reason", "nacked")])?;
        Ok((refused > 0.0).then_some(()))
    })
    .await
}

#[tokio::test]
async fn a_small_queue_with_a_slow_consumer_keeps_the_order() -> Result<()> {
    let verdict = run_with_backlog("small queue", small_queue(QueueKind::Classic), async |scenario| {
        consume_slowly(scenario, SLOW).await?;
        ensure_refused(scenario).await
    });
    let verdict = verdict.await?;
    verdict.expect_clean()?;
    ensure!(verdict.duplicates == 0, "unexpected duplicates");
    Ok(())
}

#[tokio::test]
async fn several_events_per_key_lose_no_events() -> Result<()> {
    let options = small_queue(QueueKind::Classic).set("rabbitmq.events_per_key", "100");
    let mut verdict = run_with_backlog("small queue, 100 events of a key", options, async |scenario| {
        consume_slowly(scenario, SLOW).await?;
        ensure_refused(scenario).await
    })
    .await?;
    // An event is overtaken only if the consumer happens to make room in the middle of a window.
    verdict.out_of_order.clear();
    verdict.expect_clean()?;
    ensure!(verdict.duplicates == 0, "unexpected duplicates");
    Ok(())
}

#[tokio::test]
async fn several_events_per_key_overtake_a_rejected_event() -> Result<()> {
    // The queue has room for only one large event, but for all small ones beside it.
    let (large, small) = (600, 30);
    let arguments = vec![
        ("x-max-length-bytes", Value::Long(1000)),
        ("x-overflow", Value::Text("reject-publish".to_owned())),
    ];
    let options = Options { queue: QueueKind::Classic, arguments, ..Options::broker_link() }
        .set("retry.attempts", ATTEMPTS)
        .set("rabbitmq.events_per_key", "100");
    run_scenario("an overtaken event", options, async |scenario| {
        let event = |seq, payload_bytes| TestEvent { payload_bytes, ..TestEvent::new("a", seq) };
        scenario.start_relay().await?;
        // The first event stays unconfirmed until the others are read, so those share a window.
        scenario.broker_link().stall();
        let first = scenario.write_event(&event(1, large)).await?;
        scenario.wait_outstanding(1).await?;
        let rejected = scenario.write_event(&event(2, large)).await?;
        let overtaking = scenario.write_event(&event(3, small)).await?;
        scenario.wait_outstanding(3).await?;
        scenario.broker_link().resume();
        ensure_refused(scenario).await?;

        let queue = &scenario.env.queue;
        eventually(
            "the small event to arrive",
            LIMIT,
            async || Ok((queue.depth().await? == 2).then_some(())),
        )
        .await?;
        for expected in [first, overtaking, rejected] {
            assert_eq!(queue.wait_take(LIMIT).await?.properties.message_id, Some(expected));
        }
        scenario.stop_relay(LIMIT).await
    })
    .await
}

#[tokio::test]
async fn intermittent_binding_keeps_the_order() -> Result<()> {
    let options = Options { queue: QueueKind::Classic, ..Options::default() }
        .set("retry.attempts", ATTEMPTS)
        // The rate limit makes the backlog last through all binding changes.
        .set("limits.events_per_second", "400");
    let verdict = run_with_backlog("bound now and then", options, async |scenario| {
        let mut random = fastrand::Rng::with_seed(20);
        let name = scenario.env.name().to_owned();
        for _ in 0..10 {
            scenario.env.queue.unbind(&name, "#").await?;
            sleep(Duration::from_millis(random.u64(50..500))).await;
            scenario.env.queue.bind(&name, "#").await?;
            sleep(Duration::from_millis(random.u64(50..500))).await;
        }
        let returned = scenario.relay().metrics().await?;
        let returned = returned.sum("postrider_events_retried_total", &[("reason", "unrouted")])?;
        ensure!(returned > 0.0, "expected events returned");
        Ok(())
    });
    let verdict = verdict.await?;
    verdict.expect_clean()?;
    ensure!(verdict.duplicates == 0, "unexpected duplicates");
    Ok(())
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn broker_crash_with_a_full_queue_keeps_the_order() -> Result<()> {
        // Events stay outstanding while the queue is full. The high threshold lets the relay become ready even
        // after a slow broker restart.
        let options = small_queue(QueueKind::Quorum).set("http.stalled_after_ms", "600000");
        let verdict = run_with_backlog("small queue, broker killed", options, async |scenario| {
            consume_slowly(scenario, SLOW / 4).await?;
            scenario.servers.rabbitmq.remember_queues().await?;
            // A full queue would reject a mark, so record the fault directly.
            let persisted = scenario.env.slot().await?.confirmed_flush_lsn;
            scenario.faults.push(Fault { arrived: scenario.taken.len(), persisted });
            scenario.servers.rabbitmq.sigkill().await?;
            scenario.relay().wait_reason("broker", LIMIT).await?;
            scenario.servers.rabbitmq.start_again().await?;
            scenario.relay().wait_ready(LIMIT).await?;
            consume_slowly(scenario, SLOW / 2).await?;
            ensure_refused(scenario).await
        });
        verdict.await?.expect_clean()
    }
}
