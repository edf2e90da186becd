//! The option `partitions` must agree with the broker, and changing it strands no deferred message.

use std::slice;

use anyhow::{Result, ensure};

use crate::env::TestEnv;
use crate::loops::Subject;
use crate::traffic::Traffic;

const AGGREGATES: u32 = 4;

/// A loop with a wrong number consumes nothing and says why. It starts by itself once the queues agree with it.
pub(super) async fn a_wrong_number_of_partitions_is_refused(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    env.queue.delete().await?;
    let mut traffic = Traffic::connect(env.queue.url(), env.declare_partitions(2).await?).await?;
    traffic.burst(AGGREGATES, AGGREGATES).await?;
    let start_refused = async |partitions: u16, error: &str| {
        let consumer = subject.start_with(&env, |it| it.partitions = partitions).await?;
        consumer.wait_logged(error).await?;
        consumer.wait_status("broker").await?;
        ensure!(consumer.lines("status ready").is_empty(), "ready with {partitions} partitions");
        ensure!(env.number("select count(*) from handled").await? == 0, "consumed {partitions} partitions");
        Ok(consumer)
    };
    let queue = env.queue.name();
    start_refused(0, "partitions").await?;
    start_refused(1, &format!("is 1, but the queue {queue}.1 exists too")).await?;
    let consumer = start_refused(3, &format!("is 3, but the queue {queue}.2 does not exist")).await?;
    let partitions = env.declare_partitions(3).await?;
    traffic.drain(&env).await?;
    consumer.wait_status("ready").await?;

    // The broker cancels one subscription. That partition must not go unread after it has been declared again.
    partitions[1].delete().await?;
    consumer.wait_status("broker").await?;
    traffic.route_to(&env.declare_partitions(3).await?).await;
    traffic.burst(AGGREGATES, AGGREGATES).await?;
    traffic.drain(&env).await
}

/// The handler fails while the consumer moves from a plain queue to `QUEUE.3`, to four partitions and to two.
///
/// In 0.4.0, each partition had its own loop, which stored its messages under a name such as `QUEUE.3`. Each stage adds
/// new aggregates, and a further message to those of the earlier stages.
pub(super) async fn deferred_messages_survive_changes_of_the_partitions(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    env.execute("alter table handled add constraint down check (false)").await?;
    let partitions = env.declare_partitions(4).await?;
    let mut traffic = Traffic::connect(env.queue.url(), Vec::new()).await?;
    let stages = [
        (&env.queue, 0, slice::from_ref(&env.queue)),
        (&partitions[3], 0, &partitions[3..]),
        (&env.queue, 4, &partitions[..]),
    ];
    let mut aggregates = 0;
    for (queue, count, routes) in stages {
        aggregates += AGGREGATES;
        traffic.route_to(routes).await;
        traffic.burst(aggregates, aggregates).await?;
        let name = queue.name().to_owned();
        let consumer = subject.start_with(&env, |it| (it.queue, it.partitions) = (name, count)).await?;
        env.wait_until(&format!("select count(*) = {} from postrider.inbox_deferred", traffic.sent()))
            .await?;
        consumer.stop().await?;
    }

    for queue in [&env.queue, &partitions[2], &partitions[3]] {
        queue.delete().await?;
    }
    traffic.route_to(&partitions[..2]).await;
    traffic.burst(aggregates, aggregates).await?;
    env.execute("alter table handled drop constraint down").await?;
    // This only saves the pauses before the next attempts.
    env.execute("select postrider.inbox_retry(number) from postrider.inbox_deferred").await?;
    let _consumer = subject.start_with(&env, |it| it.partitions = 2).await?;
    traffic.drain(&env).await
}
