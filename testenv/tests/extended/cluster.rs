//! Checks that losing the cluster's majority stalls quorum queues but not classic queues.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use testenv::Cluster;
use testenv::consumer::{Message, Queue, QueueKind, publish};
use tokio::time::timeout;

/// Much longer than a confirm normally takes.
const STALL_TIME: Duration = Duration::from_secs(5);

async fn publish_to(queue: &Queue) -> Result<()> {
    publish(queue.url(), "", queue.name(), vec![Message::default(); 3]).await
}

#[tokio::test]
async fn without_one_of_two_nodes_a_quorum_queue_confirms_nothing() -> Result<()> {
    let started = Instant::now();
    let mut cluster = Cluster::start().await?;
    println!("cluster: start {:.1?}", started.elapsed());
    let url = cluster.node().guest_url();
    let quorum = Queue::declare(&url, "quorum", QueueKind::Quorum, &[]).await?;
    let classic = Queue::declare(&url, "classic", QueueKind::Classic, &[]).await?;
    publish_to(&quorum).await?;
    publish_to(&classic).await?;

    cluster.lose_majority().await?;
    let unconfirmed = timeout(STALL_TIME, publish_to(&quorum)).await;
    ensure!(unconfirmed.is_err(), "see nothing confirmed: {unconfirmed:?}");
    publish_to(&classic).await.context("publish to the healthy queue")?;
    ensure!(classic.depth().await? == 6, "find what was confirmed in the healthy queue");

    let started = Instant::now();
    cluster.regain_majority().await?;
    println!("cluster: the node back {:.1?}", started.elapsed());
    publish_to(&quorum).await.context("publish to the queue that has its majority back")?;
    // Unconfirmed messages may or may not have been stored.
    ensure!(quorum.depth().await? >= 6, "find what was confirmed in the quorum queue");
    Ok(())
}
