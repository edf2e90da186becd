//! Situations in which a loop must be safe without any option.

use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Result, ensure};
use testenv::consumer::{Message, Queue, QueueKind, Value, publish};
use testenv::{Direction, LIMIT, eventually};

use crate::env::{ORDERED, TestEnv, alone, message, typed};
use crate::loops::Subject;
use crate::modes::Mode;
use crate::project::{Language, Project, run};

/// Loses an update if two calls overlap. Every tenth call fails.
const READ_AND_WRITE: &str = "
    create function read_and_write() returns void language plpgsql as $$
    declare
        seen bigint := (select counter from report);
    begin
        perform pg_sleep(0.04);
        if nextval('flaky_calls') % 10 = 1 then
            raise 'out of stock';
        end if;
        update report set counter = seen + 1;
    end $$";

/// Receives all messages ten times, and acknowledges none.
const WEAR_OUT: &str = r#".venv/bin/python - <<'END'
import os, time, pika
queue, count = os.environ["QUEUE"], int(os.environ["COUNT"])
for _ in range(10):
    with pika.BlockingConnection(pika.URLParameters(os.environ["AMQP_URL"])) as connection:
        channel, received = connection.channel(), 0
        while received < count:
            if channel.basic_get(queue)[0]:
                received += 1
            else:
                time.sleep(0.01)
END"#;

pub(super) async fn with_one_worker_a_retry_runs_beside_no_other_call(subject: Subject) -> Result<()> {
    const MESSAGES: usize = 60;
    let env = TestEnv::with_queue(ORDERED).await?;
    env.execute(READ_AND_WRITE).await?;
    let subject = subject.with_workers(1);
    let (active, standby) = tokio::try_join!(subject.start(&env), subject.start(&env))?;
    tokio::try_join!(active.wait_status("ready"), standby.wait_status("ready"))?;
    env.send((0..MESSAGES).map(|id| alone(&id.to_string(), "query", "select read_and_write()"))).await?;
    env.wait_handled(MESSAGES).await?;
    assert_eq!(env.text("select counter from report").await?, MESSAGES.to_string(), "{subject:?}");

    // A delivery does not wait for that of another replica.
    let replica = env.scope.connect().await?;
    let queue = env.queue.name();
    let claim = format!("begin; select postrider.inbox_claim_from('{queue}', true, 'report-worker', 'slow')");
    replica.batch_execute(&claim).await?;
    env.send([message("parallel")]).await?;
    env.wait_handled(MESSAGES + 1).await
}

pub(super) async fn a_message_without_an_aggregate_keeps_its_place_for_some_attempts(
    subject: Subject,
) -> Result<()> {
    let env = TestEnv::new().await?;
    let _consumer = subject.with_workers(1).start(&env).await?;
    let messages = [("a", "flaky"), ("b", "placed"), ("c", "fail"), ("d", "placed")];
    env.send(messages.map(|(id, kind)| Message { headers: Vec::new(), ..typed(id, kind) })).await?;
    env.expect_handled("a b d").await?;
    env.wait_stored("c retrying failed").await
}

pub(super) async fn messages_near_the_delivery_limit_are_stored_before_an_attempt(
    subject: Subject,
) -> Result<()> {
    let env = TestEnv::new().await?;
    env.send([typed("a", "good"), typed("b", "good")]).await?;
    let mut wear_out = Project::of_library(Language::Python).await?.shell(WEAR_OUT);
    wear_out.env("AMQP_URL", env.queue.url()).env("QUEUE", env.queue.name()).env("COUNT", "2");
    run(wear_out).await?;
    let consumer = subject.start(&env).await?;
    consumer.wait_line("outcome b process").await?;
    for id in ["a", "b"] {
        let expected = ["deferred", "process"].map(|outcome| format!("outcome {id} {outcome}"));
        assert_eq!(consumer.lines(&format!("outcome {id} ")), expected, "{subject:?}");
    }
    Ok(())
}

/// The limit is the default of RabbitMQ 4, and the messages need about thirty restarts in all.
pub(super) async fn many_crashes_make_the_broker_drop_no_message(subject: Subject) -> Result<()> {
    const IS_DONE: &str = "select (select count(*) from handled) = 20
        and (select count(*) from postrider.inbox_deferred where reason = 'crashed') = 6";
    let env = TestEnv::with_queue(&[("x-delivery-limit", Value::Int(20))]).await?;
    env.send((0..26).map(|id| alone(&id.to_string(), if id < 6 { "crash" } else { "placed" }, ""))).await?;
    for _ in 0..60 {
        let mut consumer = subject.with_workers(1).start(&env).await?;
        let is_done = eventually("a crash or the last message", LIMIT, async || {
            let is_done = env.text(IS_DONE).await? == "true";
            Ok((is_done || consumer.has_crashed()?).then_some(is_done))
        });
        if is_done.await? {
            return Ok(());
        }
        drop(consumer);
        env.queue.left().await?;
    }
    anyhow::bail!("the consumer keeps crashing")
}

/// A quorum queue can reorder messages if a deployment changes the prefetch.
pub(super) async fn the_default_prefetch_depends_on_no_option(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    for (mode, retry_for) in [(Mode::SINGLE, None), (Mode::BATCHES, Some(Duration::from_secs(60)))] {
        let consumer = Subject { mode, ..subject }.start_with(&env, |it| it.retry_for = retry_for).await?;
        consumer.wait_status("ready").await?;
        let (sender, prefetches) = mpsc::channel();
        // The predicate only reads `basic.qos`, and never cuts.
        let _armed = consumer.broker.cut_inside_frame(Direction::ToServer, move |frame| {
            if frame.is_method(60, 10) {
                let _ = sender.send(u16::from_be_bytes([frame.payload[8], frame.payload[9]]));
            }
            false
        });
        consumer.broker.cut().await?;
        let prefetch =
            eventually("a new subscription", LIMIT, async || Ok(prefetches.try_recv().ok())).await?;
        ensure!(prefetch == 64, "the prefetch is {prefetch} in {mode:?}");
    }
    Ok(())
}

pub(super) async fn one_name_on_two_queues_loses_no_effect(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    let other = Queue::declare(env.queue.url(), &env.scope.named("other"), QueueKind::Quorum, &[]).await?;
    let send_to_other = async |messages| publish(other.url(), "", other.name(), messages).await;
    let first = subject.start(&env).await?;
    let second = subject.start_with(&env, |it| other.name().clone_into(&mut it.queue)).await?;
    let events: Vec<_> = (0..10).map(|id| alone(&id.to_string(), "placed", "")).collect();
    tokio::try_join!(env.send(events.clone()), send_to_other(events))?;
    env.wait_until("select count(*) = 10 from postrider.inbox_deferred where reason = 'other_queue'").await?;
    assert_eq!(env.text("select count(*) from handled").await?, "10", "{subject:?}");
    env.execute("select postrider.inbox_retry(number) from postrider.inbox_deferred").await?;
    env.wait_handled(20).await?;

    // After a rename, a copy is an ordinary duplicate.
    env.send([typed("E-1", "good")]).await?;
    env.wait_handled(21).await?;
    env.wait_stored("").await?;
    first.stop().await?;
    let (old, new) = (env.queue.name(), other.name());
    env.execute(&format!("select postrider.inbox_rename_queue('report-worker', '{old}', '{new}')")).await?;
    send_to_other(vec![typed("E-1", "good")]).await?;
    second.wait_line("outcome E-1 duplicate").await
}
