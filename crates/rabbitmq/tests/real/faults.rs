//! Tests that need a broker to themselves, usually to inject a fault.

mod closes;
mod extended;
mod returns;
mod routes;
mod tls;
mod topology;

use anyhow::Result;
use lapin::options::QueueDeleteOptions;
use postrider_relay::{PublishResult, Verdict, Window};
use testenv::{RabbitMq, RabbitMqOptions};
use tokio::sync::{Mutex, MutexGuard, OnceCell};

use crate::support::{TestClient, message, window};

const EXCHANGE: &str = "postrider";

/// Lends one broker to each test in turn, because starting a broker costs more than most of these tests.
async fn exclusive_broker() -> Result<MutexGuard<'static, RabbitMq>> {
    static BROKER: OnceCell<Mutex<RabbitMq>> = OnceCell::const_new();
    let start = async || RabbitMq::start(RabbitMqOptions::default()).await.map(Mutex::new);
    let server = BROKER.get_or_try_init(start).await?.lock().await;
    // Undo what the previous test may have left.
    server.resume()?;
    let client = TestClient::open(&server.guest_url()).await?;
    client.channel.queue_delete("orders".into(), QueueDeleteOptions::default()).await?;
    Ok(server)
}

fn batch(id: u64, queue: &str) -> Window {
    let first = u32::try_from(id).expect("few windows") * 100;
    window(id, (first..first + 100).map(|number| message(number, EXCHANGE, &format!("{queue}.x"))))
}

fn confirmed(answer: &PublishResult) -> usize {
    answer.verdicts.iter().filter(|verdict| **verdict == Verdict::Confirmed).count()
}

/// Suspends or resumes a queue's process. A suspended queue confirms nothing, like a quorum queue without a
/// majority.
async fn control_queue(server: &RabbitMq, queue: &str, what: &str) -> Result<()> {
    let call = format!(
        "{{ok, Queue}} = rabbit_amqqueue:lookup(rabbit_misc:r(<<\"/\">>, queue, <<\"{queue}\">>)), \
         sys:{what}(amqqueue:get_pid(Queue))."
    );
    server.ctl().eval(&call).await.map(drop)
}
