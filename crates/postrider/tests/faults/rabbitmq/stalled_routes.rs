//! A route that does not take what is sent to it: it stops nobody else.

use anyhow::{Result, ensure};
use testenv::consumer::{Consumer, Queue, QueueKind, Value, drain};
use testenv::eventually;

use crate::support::{LIMIT, Options, Scenario, TestEvent, run_scenario, survives};

/// Suspends (or resumes) a queue's process: it confirms nothing, as a quorum queue without a majority.
async fn order(scenario: &Scenario, queue: &Queue, what: &str) -> Result<()> {
    let name = queue.name();
    let call = format!(
        "{{ok, Queue}} = rabbit_amqqueue:lookup(rabbit_misc:r(<<\"/\">>, queue, <<\"{name}\">>)), \
         sys:{what}(amqqueue:get_pid(Queue))."
    );
    scenario.servers.rabbitmq.ctl().eval(&call).await.map(drop)
}

/// A queue that takes the single events beside the one that is judged, and confirms none of them.
async fn deaf_queue(scenario: &Scenario) -> Result<Queue> {
    let name = scenario.rig.scope.named("deaf");
    let queue = Queue::declare(scenario.rig.queue.url(), &name, QueueKind::Classic, &[]).await?;
    queue.bind(scenario.rig.name(), "single.#").await?;
    order(scenario, &queue, "suspend").await?;
    Ok(queue)
}

async fn write_deaf(scenario: &Scenario, aggregate: &str) -> Result<()> {
    for seq in 1..=3 {
        scenario.write_event(&TestEvent::new(aggregate, seq)).await?;
    }
    Ok(())
}

async fn hear_again(scenario: &Scenario, deaf: &Queue) -> Result<()> {
    order(scenario, deaf, "resume").await?;
    let late = drain(deaf).await?;
    ensure!(!late.is_empty(), "find the deaf events in their own queue");
    deaf.delete().await
}

#[tokio::test]
async fn a_window_without_progress_gives_up_its_lane() -> Result<()> {
    // One lane, and more patience than this test has: whoever goes on does so on a fresh channel.
    let options = Options::default().set("rabbitmq.lanes", "1").set("rabbitmq.confirm_timeout_ms", "600000");
    run_scenario("window without progress", options, async |scenario| {
        scenario.start_under_load().await?;
        let deaf = deaf_queue(scenario).await?;
        write_deaf(scenario, "a").await?;
        scenario.wait_published(2000).await?;
        hear_again(scenario, &deaf).await?;
        // The confirm that came late was awaited: no copy is forgiven.
        scenario.verify().await.map(drop)
    })
    .await
}

#[tokio::test]
async fn a_confirm_that_is_overdue_stops_nobody_else() -> Result<()> {
    let options = Options::default().set("rabbitmq.confirm_timeout_ms", "5000").set("rabbitmq.lanes", "2");
    survives("confirm overdue", options, async |scenario| {
        let deaf = deaf_queue(scenario).await?;
        for aggregate in ["a", "b", "c"] {
            write_deaf(scenario, aggregate).await?;
        }
        // One at a time goes out, is given up, and goes out again, while the orders flow in the lane that is left.
        let relay = scenario.relay();
        eventually("the deaf events to be overdue", LIMIT, async || {
            let metrics = relay.metrics().await?;
            let overdue = metrics.sum("postrider_events_retried_total", &[("reason", "unconfirmed")])?;
            Ok((overdue >= 4.0).then_some(()))
        })
        .await?;
        scenario.wait_published(500).await?;
        hear_again(scenario, &deaf).await
    })
    .await
}

#[tokio::test]
async fn a_full_queue_pushes_back() -> Result<()> {
    let options = Options {
        queue: QueueKind::Classic,
        arguments: vec![
            ("x-max-length", Value::Long(100)),
            ("x-overflow", Value::Text("reject-publish".to_owned())),
        ],
        ..Options::default()
    };
    run_scenario("full queue", options, async |scenario| {
        scenario.start_under_load().await?;
        let relay = scenario.relay();
        eventually("events to be refused", LIMIT, async || {
            let metrics = relay.metrics().await?;
            let refused = metrics.sum("postrider_events_retried_total", &[("reason", "nacked")])?;
            Ok((refused >= 200.0).then_some(()))
        })
        .await?;
        scenario.consumer = Some(Consumer::start(&scenario.rig.queue).await?);
        // What is refused is not in the queue: no copy is forgiven.
        scenario.verify().await.map(drop)
    })
    .await
}
