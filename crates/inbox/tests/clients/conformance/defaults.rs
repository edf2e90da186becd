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

/// Gives two invoices one number if two calls overlap, or if a call has an old snapshot. Every fifth call fails.
const NUMBER_INVOICE: &str = "
    create table invoice (number bigint);
    grant all on invoice to public;
    create function number_invoice() returns void language plpgsql as $$
    begin
        insert into invoice select count(*) + 1 from invoice;
        perform pg_sleep(0.04);
        if nextval('flaky_calls') % 5 = 1 then
            raise 'out of stock';
        end if;
    end $$;
    alter role ROLE set default_transaction_isolation = 'repeatable read'";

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

pub(super) async fn one_worker_is_serial_at_repeatable_read(subject: Subject) -> Result<()> {
    const MESSAGES: usize = 60;
    let env = TestEnv::with_queue(ORDERED).await?;
    env.execute(NUMBER_INVOICE).await?;
    let subject = subject.with_workers(1);
    let (active, standby) = tokio::try_join!(subject.start(&env), subject.start(&env))?;
    tokio::try_join!(active.wait_status("ready"), standby.wait_status("ready"))?;
    env.send((0..MESSAGES).map(|id| alone(&id.to_string(), "query", "select number_invoice()"))).await?;
    env.wait_handled(MESSAGES).await?;
    assert_eq!(env.text("select count(distinct number) from invoice").await?, MESSAGES.to_string());
    Ok(())
}

/// Five messages fail after two seconds each, so one of them is always due.
pub(super) async fn failing_retries_leave_half_of_the_time_to_deliveries(subject: Subject) -> Result<()> {
    // This is four times what would pass without the pauses. The manual promises time, and a busy machine handles few messages in it.
    const HEALTHY: usize = 64;
    const FAILURES: &str = "select last_value - 5 from flaky_calls";
    let env = TestEnv::with_queue(ORDERED).await?;
    // The first attempts fail at once.
    let time_out =
        "select 1 / length(pg_sleep(case when nextval('flaky_calls') > 5 then 2 else 0 end)::text)";
    let subject = subject.with_workers(1);
    let (active, standby) = tokio::try_join!(subject.start(&env), subject.start(&env))?;
    tokio::try_join!(active.wait_status("ready"), standby.wait_status("ready"))?;
    env.send((0..5).map(|id| alone(&format!("failing {id}"), "query", time_out))).await?;
    env.wait_until(&format!("select ({FAILURES}) > 0")).await?;
    env.send((0..HEALTHY).map(|id| alone(&id.to_string(), "query", "select pg_sleep(0.01)"))).await?;
    // Without the pauses, each retry lets one delivery pass.
    env.wait_until(&format!("select count(*) = {HEALTHY} or ({FAILURES}) > 15 from handled")).await?;
    assert_eq!(env.text("select count(*) from handled").await?, HEALTHY.to_string(), "{subject:?}");
    Ok(())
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
    wear_out(&env, 2).await?;
    let consumer = subject.start(&env).await?;
    consumer.wait_line("outcome b process").await?;
    for id in ["a", "b"] {
        let expected = ["deferred", "process"].map(|outcome| format!("outcome {id} {outcome}"));
        assert_eq!(consumer.lines(&format!("outcome {id} ")), expected, "{subject:?}");
    }
    Ok(())
}

pub(super) async fn messages_near_the_delivery_limit_keep_their_order_without_an_aggregate(
    subject: Subject,
) -> Result<()> {
    let env = TestEnv::new().await?;
    let ids: Vec<_> = (0..20).map(|id: u32| id.to_string()).collect();
    let mut messages = ids.iter().map(|id| Message { headers: Vec::new(), ..message(id) });
    env.send(messages.by_ref().take(5)).await?;
    wear_out(&env, 5).await?;
    env.send(messages).await?;
    let _consumer = subject.with_workers(1).start(&env).await?;
    env.expect_handled(&ids.join(" ")).await
}

async fn wear_out(env: &TestEnv, count: usize) -> Result<()> {
    let mut script = Project::of_library(Language::Python).await?.shell(WEAR_OUT);
    script.env("AMQP_URL", env.queue.url()).env("QUEUE", env.queue.name()).env("COUNT", count.to_string());
    run(script).await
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
