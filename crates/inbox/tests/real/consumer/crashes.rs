//! Each message is handled once and in order, despite crashes, cut connections and terminated sessions.

use std::time::Duration;

use anyhow::Result;
use fastrand::Rng;
use postrider_inbox::Inbox;
use postrider_inbox::consumer::Urls;
use testenv::{Link, Protocol};
use tokio::time::sleep;

use super::fixture::{TestEnv, TestHandler, sequenced};

const AGGREGATES: i64 = 8;
const NUMBERS: i64 = 60;

mod versioned {
    use super::*;

    #[tokio::test]
    async fn messages_are_handled_once_despite_faults() -> Result<()> {
        let env = TestEnv::new("loop crashes").await?;
        let mut rng = Rng::with_seed(5);
        let mut messages = Vec::new();
        for seq in 1..=NUMBERS {
            for aggregate in 0..AGGREGATES {
                let outgoing = sequenced(&format!("o{aggregate}"), seq, "good");
                if rng.u32(..10) < 3 {
                    messages.push(outgoing.clone());
                }
                messages.push(outgoing);
            }
        }
        env.publish(messages).await?;
        let broker = Link::start(env.scope.addresses().rabbitmq_port, Protocol::Amqp)?;
        let urls = Urls { broker: broker.through(&env.urls.broker), ..env.urls.clone() };
        let run = || {
            let work = TestHandler { delay: Duration::from_millis(5), ..TestHandler::default() };
            env.run_as(Inbox::new("worker"), urls.clone(), work)
        };

        let mut running = run();
        let mut handled = 0;
        for fault in 0..12 {
            // Wait for progress, so that each fault hits a busy consumer.
            let target = handled + 20;
            testenv::eventually("more to be handled", testenv::LIMIT, async || {
                handled = env.number("select count(*) from handled").await?;
                Ok((handled >= target).then_some(()))
            })
            .await?;
            sleep(Duration::from_millis(rng.u64(..30))).await;
            match fault % 4 {
                // Simulate a crash with open transactions and unacknowledged messages. The connections close
                // first, as they do when a process dies.
                0 => {
                    broker.refuse().await?;
                    broker.cut().await?;
                    drop(running);
                    broker.accept().await?;
                    running = run();
                }
                1 => drop(broker.cut().await?),
                2 => {
                    running.stop().await?;
                    running = run();
                }
                _ => {
                    let others = "select count(pg_terminate_backend(pid)) from pg_stat_activity
                        where datname = current_database() and pid <> pg_backend_pid()";
                    env.number(others).await?;
                }
            }
        }
        env.wait_number("select count(*) from handled", AGGREGATES * NUMBERS).await?;
        testenv::eventually("the queue to be empty", testenv::LIMIT, async || {
            Ok((env.queue.depth().await? == 0).then_some(()))
        })
        .await?;
        running.stop().await?;
        assert_eq!(env.queue.left().await?, 0);
        for aggregate in 0..AGGREGATES {
            let numbers = env.handled(&format!("o{aggregate}")).await?;
            assert_eq!(numbers, (1..=NUMBERS).collect::<Vec<_>>(), "o{aggregate}");
        }
        env.wait_deferred("").await
    }
}
