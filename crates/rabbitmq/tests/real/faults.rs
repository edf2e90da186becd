//! Tests that start their own broker, usually to inject a fault.

mod closes;
mod extended;
mod returns;
mod routes;
mod tls;
mod topology;

use anyhow::Result;
use postrider_relay::{PublishResult, Verdict, Window};
use testenv::RabbitMq;

use crate::support::{message, window};

const EXCHANGE: &str = "postrider";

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
