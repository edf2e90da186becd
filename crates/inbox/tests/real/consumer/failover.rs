//! With `x-single-active-consumer`, aggregates keep their order when consumers crash and replace each other.

use std::time::Duration;

use anyhow::{Context as _, Result};
use postrider_inbox::Inbox;
use postrider_inbox::consumer::Urls;
use testenv::consumer::{Queue, QueueKind, Value};
use testenv::{Link, Protocol, eventually};

use super::fixture::{LIMIT, Running, TestEnv, TestHandler, sequenced};

const AGGREGATES: i64 = 8;
const NUMBERS: i64 = 60;
const KILLS: i64 = 8;

/// A consumer that reaches the broker through a proxy, so that the test can simulate its crash.
struct Process {
    link: Link,
    running: Running,
}

impl Process {
    fn start(env: &TestEnv) -> Result<Self> {
        let link = Link::start(env.scope.addresses().rabbitmq_port, Protocol::Amqp)?;
        let urls = Urls { broker: link.through(&env.urls.broker), ..env.urls.clone() };
        let work = TestHandler { delay: Duration::from_millis(5), ..TestHandler::default() };
        Ok(Self { link, running: env.run_as(Inbox::new("worker"), urls, work) })
    }

    async fn kill(self) -> Result<()> {
        self.link.refuse().await?;
        self.link.cut().await?;
        drop(self.running);
        Ok(())
    }
}

async fn handled(env: &TestEnv, enough: i64) -> Result<()> {
    let mut count = 0;
    eventually("more to be handled", LIMIT, async || {
        count = env.number("select count(*) from handled").await?;
        Ok((count >= enough).then_some(()))
    })
    .await
    .with_context(|| format!("{count} of {enough}"))
}

mod versioned {
    use super::*;

    #[tokio::test]
    async fn failover_between_consumers_keeps_the_order() -> Result<()> {
        let mut env = TestEnv::new("loop order").await?;
        let single = [("x-single-active-consumer", Value::Bool(true))];
        let name = env.scope.named("single");
        env.queue = Queue::declare(env.queue.url(), &name, QueueKind::Quorum, &single).await?;
        env.settings.queue = name;
        let mut processes = vec![Process::start(&env)?, Process::start(&env)?];
        let mut messages = Vec::new();
        for seq in 1..=NUMBERS {
            messages
                .extend((0..AGGREGATES).map(|aggregate| sequenced(&format!("o{aggregate}"), seq, "good")));
        }
        env.publish(messages).await?;
        let total = AGGREGATES * NUMBERS;
        for kill in 1..=KILLS {
            handled(&env, total * kill / (KILLS + 1)).await?;
            // Kill the older consumer, which makes the other one active.
            processes.remove(0).kill().await?;
            processes.push(Process::start(&env)?);
        }
        handled(&env, total).await?;
        for aggregate in 0..AGGREGATES {
            let numbers = env.handled(&format!("o{aggregate}")).await?;
            assert_eq!(numbers, (1..=NUMBERS).collect::<Vec<_>>(), "o{aggregate}");
        }
        Ok(())
    }
}
