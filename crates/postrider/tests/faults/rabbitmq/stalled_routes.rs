//! A queue that does not confirm, or that nacks, must not block other routes or lose events.

use anyhow::{Result, ensure};
use testenv::consumer::{Consumer, Queue, QueueKind, Value, drain};
use testenv::eventually;

use crate::support::{LIMIT, Options, Scenario, TestEvent, run_scenario, survives};

/// Suspends or resumes a queue's Erlang process. A suspended queue confirms nothing.
async fn control_queue(scenario: &Scenario, queue: &Queue, action: &str) -> Result<()> {
    let name = queue.name();
    let call = format!(
        "{{ok, Queue}} = rabbit_amqqueue:lookup(rabbit_misc:r(<<\"/\">>, queue, <<\"{name}\">>)), \
         sys:{action}(amqqueue:get_pid(Queue))."
    );
    scenario.servers.rabbitmq.ctl().eval(&call).await.map(drop)
}

/// Binds a second queue to `single.#` and suspends it.
async fn stalled_queue(scenario: &Scenario) -> Result<Queue> {
    let name = scenario.env.scope.named("stalled");
    let queue = Queue::declare(scenario.env.queue.url(), &name, QueueKind::Classic, &[]).await?;
    queue.bind(scenario.env.name(), "single.#").await?;
    control_queue(scenario, &queue, "suspend").await?;
    Ok(queue)
}

async fn write_stalled_events(scenario: &Scenario, aggregate: &str) -> Result<()> {
    for seq in 1..=3 {
        scenario.write_event(&TestEvent::new(aggregate, seq)).await?;
    }
    Ok(())
}

async fn resume_and_drain(scenario: &Scenario, stalled: &Queue) -> Result<()> {
    control_queue(scenario, stalled, "resume").await?;
    let late = drain(stalled).await?;
    ensure!(!late.is_empty(), "expected the stalled events in their own queue");
    stalled.delete().await
}

#[tokio::test]
async fn confirm_timeout_does_not_block_other_routes() -> Result<()> {
    let options = Options::default().set("rabbitmq.confirm_timeout_ms", "5000").set("rabbitmq.lanes", "2");
    survives("confirm overdue", options, async |scenario| {
        let stalled = stalled_queue(scenario).await?;
        for aggregate in ["a", "b", "c"] {
            write_stalled_events(scenario, aggregate).await?;
        }
        // The stalled events time out one at a time, while other events use the remaining lane.
        let relay = scenario.relay();
        eventually("the stalled events to be overdue", LIMIT, async || {
            let metrics = relay.metrics().await?;
            let overdue = metrics.sum("postrider_events_retried_total", &[("reason", "unconfirmed")])?;
            Ok((overdue >= 4.0).then_some(()))
        })
        .await?;
        scenario.wait_published(500).await?;
        resume_and_drain(scenario, &stalled).await
    })
    .await
}

#[tokio::test]
async fn nacked_events_are_retried_without_duplicates() -> Result<()> {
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
        scenario.consumer = Some(Consumer::start(&scenario.env.queue).await?);
        scenario.verify().await.map(drop)
    })
    .await
}

mod versioned {
    use super::*;

    #[tokio::test]
    async fn stalled_window_frees_its_lane() -> Result<()> {
        // With one lane and a long confirm timeout, progress is possible only on a new channel.
        let options =
            Options::default().set("rabbitmq.lanes", "1").set("rabbitmq.confirm_timeout_ms", "600000");
        run_scenario("window without progress", options, async |scenario| {
            scenario.start_under_load().await?;
            let stalled = stalled_queue(scenario).await?;
            write_stalled_events(scenario, "a").await?;
            scenario.wait_published(2000).await?;
            resume_and_drain(scenario, &stalled).await?;
            // The relay waited for the late confirm, so there must be no duplicates.
            scenario.verify().await.map(drop)
        })
        .await
    }
}
