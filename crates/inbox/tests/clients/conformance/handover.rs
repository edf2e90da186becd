//! A loop leaves its messages to other replicas if that helps, and returns as soon as it can work.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use testenv::Direction;
use testenv::consumer::{Message, Queue, Value, publish};
use tokio::time::sleep;

use super::standby::{cut_off, start};
use crate::env::{TestEnv, aggregate, alone, message, typed};
use crate::loops::{Consumer, DEADLINE, SHORT_TIMEOUT, Subject};
use crate::remote_service::RemoteService;
use crate::traffic::Traffic;

const PARTITIONS: u16 = 6;

/// A partitioned queue and its publisher.
struct Partitioned {
    env: TestEnv,
    partitions: Vec<Queue>,
    traffic: Traffic,
}

impl Partitioned {
    async fn new() -> Result<Self> {
        let env = TestEnv::new().await?;
        env.queue.delete().await?;
        let partitions = env.declare_partitions(PARTITIONS).await?;
        let traffic = Traffic::connect(env.queue.url(), partitions.clone()).await?;
        Ok(Self { env, partitions, traffic })
    }

    async fn start_replica(&self, subject: Subject) -> Result<Consumer> {
        let replica = subject
            .start_with(&self.env, |it| {
                it.partitions = PARTITIONS;
                it.statement_timeout = Some(SHORT_TIMEOUT);
            })
            .await?;
        replica.wait_status("ready").await?;
        Ok(replica)
    }

    /// Sends a message to each partition, and waits for their effects.
    async fn expect_progress(&self, situation: &str) -> Result<()> {
        self.traffic.burst(PARTITIONS.into(), PARTITIONS.into()).await?;
        let handled = self.env.wait_until(&self.traffic.all_handled_query().await).await;
        handled.with_context(|| format!("read every partition {situation}"))
    }
}

/// The hung handler keeps the lock on its message, so every replica that receives the message has to wait. RabbitMQ's
/// `consumer_timeout` disconnects each of them in turn, for which closing their connections stands in here.
pub(super) async fn a_hung_call_delays_only_its_aggregate_in_other_replicas(subject: Subject) -> Result<()> {
    let subject = subject.with_workers(2);
    let mut queue = Partitioned::new().await?;
    let service = RemoteService::start(1).await?;
    let hung = queue.start_replica(subject).await?;
    let successor = Message { headers: aggregate("hung"), ..typed("successor", "later") };
    let first = &queue.partitions[0];
    publish(first.url(), "", first.name(), vec![service.message("hung"), successor]).await?;
    service.wait_calls(1).await?;
    let healthy = queue.start_replica(subject).await?;

    // The hung replica stays away, so that the other one is certain to receive the message.
    hung.broker.refuse().await?;
    hung.broker.cut().await?;
    queue.expect_progress("after the hung replica's timeout").await?;
    for _ in 0..2 {
        healthy.broker.cut().await?;
        queue.expect_progress("after the timeout of a replica that waits for the hung one").await?;
    }

    service.release();
    let delayed = "select string_agg(id, ' ' order by position) from handled where type <> 'placed'";
    queue.env.wait_until(&format!("select ({delayed}) like '%successor%'")).await?;
    assert_eq!(queue.env.text(delayed).await?, "hung successor", "{subject:?}");

    hung.broker.accept().await?;
    healthy.stop().await?;
    queue.expect_progress("in the replica whose call has returned").await?;
    queue.traffic.drain(&queue.env).await
}

/// The first replica's connections are refused. After its return, those of the second stop answering.
pub(super) async fn a_replica_without_its_database_gives_up_its_partitions(subject: Subject) -> Result<()> {
    let mut queue = Partitioned::new().await?;
    let first = queue.start_replica(subject).await?;
    let second = queue.start_replica(subject).await?;
    queue.expect_progress("at the start").await?;

    first.database.refuse().await?;
    first.database.cut().await?;
    expect_handover(&queue, &first, "while a replica's connections are refused").await?;
    first.database.accept().await?;
    first.wait_status("ready").await?;

    second.database.stall();
    expect_handover(&queue, &second, "while a replica's database is silent").await?;
    second.database.resume();
    second.wait_status("ready").await?;

    first.stop().await?;
    queue.expect_progress("in the replica that has returned").await?;
    queue.traffic.drain(&queue.env).await?;
    queue.env.expect_no_failure().await
}

/// Every replica holds messages, and each that leaves passes its own to the others.
pub(super) async fn an_outage_of_competing_replicas_loses_no_message(subject: Subject) -> Result<()> {
    let env = TestEnv::with_queue(&[("x-delivery-limit", Value::Int(3))]).await?;
    let mut replicas = Vec::new();
    for _ in 0..4 {
        replicas.push(start(subject.with_workers(2), &env).await?);
    }
    for replica in &replicas {
        cut_off(replica).await?;
    }
    env.send((0..60).map(|number| alone(&format!("E-{number}"), "placed", "{}"))).await?;
    // This is time enough for each replica to leave in turn.
    sleep(4 * (DEADLINE + Duration::from_secs(13))).await;
    for replica in &replicas {
        replica.database.accept().await?;
    }
    let handled = env.wait_handled(60).await;
    let (ids, depth) = (env.text("select string_agg(id, ' ') from handled").await?, env.queue.depth().await?);
    handled.with_context(|| format!("the queue has {depth} messages, and these were handled: {ids}"))?;
    env.expect_no_failure().await
}

pub(super) async fn a_loop_subscribes_again_beside_a_running_call(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    let service = RemoteService::start(1).await?;
    let consumer = subject.with_workers(2).start(&env).await?;
    let successor = Message { headers: aggregate("slow"), ..typed("successor", "later") };
    env.send([service.message("slow"), successor]).await?;
    service.wait_calls(1).await?;

    consumer.broker.cut().await?;
    env.send([message("healthy")]).await?;
    env.wait_handled(1).await?;
    consumer.wait_status("ready").await?;
    service.release();
    env.expect_handled("slow healthy successor").await?;
    assert_eq!(service.calls(), 1, "{subject:?}");
    env.expect_no_failure().await
}

/// A replica that subscribed again before it could work would use up a delivery of each message every time.
async fn expect_handover(queue: &Partitioned, replica: &Consumer, situation: &str) -> Result<()> {
    let subscriptions = Arc::new(AtomicU32::new(0));
    let counter = Arc::clone(&subscriptions);
    // The predicate only counts `basic.consume` frames, and never cuts.
    let _armed = replica.broker.cut_inside_frame(Direction::ToServer, move |frame| {
        counter.fetch_add(frame.is_method(60, 20).into(), Relaxed);
        false
    });
    queue.expect_progress(situation).await?;
    replica.wait_status("database").await?;
    queue.expect_progress(situation).await?;
    ensure!(subscriptions.load(Relaxed) == 0, "the replica has subscribed again {situation}");
    Ok(())
}
