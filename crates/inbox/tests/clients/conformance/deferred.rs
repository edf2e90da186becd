//! A message that fails is stored and retried, and its aggregate stays in order.

use std::time::Duration;

use anyhow::{Context as _, Result};
use testenv::consumer::{Message, Properties, Queue, QueueKind, Value, publish};
use testenv::{LIMIT, eventually};

use super::round_trips;
use crate::env::{STORED, TestEnv, aggregate, message, text_header, typed};
use crate::loops::{Consumer, Subject};
use crate::modes::Mode;

/// Calls `inbox_retry` or `inbox_discard` for the first stored message with this id.
async fn decide(env: &TestEnv, function: &str, id: &str) -> Result<String> {
    env.text(&format!(
        "select postrider.{function}(min(number)) from postrider.inbox_deferred where message_id = '{id}'"
    ))
    .await
}

fn of(aggregate_id: &str, id: &str, kind: &str) -> Message {
    Message { headers: aggregate(aggregate_id), ..typed(id, kind) }
}

fn numbered(mut message: Message, seq: i64) -> Message {
    message.headers.push(("aggregate_seq".to_owned(), Value::Long(seq)));
    message
}

/// Twenty orders have three events each. The first event of an even order needs the card service, which is down.
pub(super) async fn check_outage(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    let events = |step: i64| {
        (0..20).map(move |order| {
            let kind = if step == 1 && order % 2 == 0 { "card" } else { "placed" };
            let mut event = of(&order.to_string(), &format!("{order}-{step}"), kind);
            event.headers.push(text_header("tenant", &order.to_string()));
            if order < 10 { numbered(event, step) } else { event }
        })
    };
    let kill = async |consumer: Consumer| {
        drop(consumer);
        // Without a single active consumer, a successor could start before the broker has requeued the messages.
        env.queue.left().await.map(drop)
    };
    env.execute("update card_service set up = false").await?;
    env.send(events(1).chain(events(2))).await?;
    let consumer = subject.start(&env).await?;
    env.wait_until("select count(*) >= 3 from postrider.inbox_deferred").await?;
    kill(consumer).await?;

    // The other orders complete during the outage, and nothing stays in the queue.
    let consumer = subject.start(&env).await?;
    env.send(events(1).chain(events(3))).await?;
    env.wait_handled(30).await?;
    env.wait_until("select count(*) = 30 from postrider.inbox_deferred").await?;
    assert_eq!(env.text("select count(*) from handled where tenant::int % 2 = 0").await?, "0", "{subject:?}");

    // The second kill interrupts a retry that would have succeeded.
    let blocker = env.block_handler().await?;
    env.execute("update card_service set up = true").await?;
    env.wait_blocked(1).await?;
    kill(consumer).await?;
    blocker.batch_execute("commit").await?;
    let _consumer = subject.start(&env).await?;
    env.wait_handled(60).await?;
    env.wait_stored("").await?;
    let orders = "select concat_ws(' ', count(*), string_agg(distinct steps, ', '))
        from (select string_agg(split_part(id, '-', 2), '' order by position) as steps from handled group by tenant) orders";
    assert_eq!(env.text(orders).await?, "20 123", "{subject:?}");
    Ok(())
}

async fn check_outage_in_every_mode(subject: Subject, pooled: bool) -> Result<()> {
    let run = async |mode| {
        let subject = Subject { mode: Mode { pooled, ..mode }, ..subject };
        check_outage(subject).await.with_context(|| format!("{subject:?}"))
    };
    tokio::try_join!(run(Mode::SINGLE), run(Mode { workers: 4, ..Mode::WORKERS }), run(Mode::BATCHES))
        .map(drop)
}

pub(super) async fn deferred_messages_keep_their_order_through_an_outage(subject: Subject) -> Result<()> {
    Box::pin(check_outage_in_every_mode(subject, false)).await
}

pub(super) async fn deferred_messages_keep_their_order_through_a_pooler(subject: Subject) -> Result<()> {
    Box::pin(check_outage_in_every_mode(subject, true)).await
}

pub(super) async fn deferred_messages_stop_for_an_operator(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    env.execute("update card_service set up = false; alter role ROLE set default_transaction_isolation = serializable")
        .await?;
    let consumer = subject.start_with(&env, |it| it.retry_for = Some(Duration::from_secs(1))).await?;
    let (bad, good) = (numbered(of("p", "bad", "poison"), 1), numbered(of("p", "good", "good"), 2));
    let steps = [
        (vec![bad.clone(), good], "bad stopped poison, good blocked"),
        (vec![of("c", "charge", "card"), of("c", "cancel", "good")], "charge stopped failed, cancel blocked"),
        // These two block nobody.
        (
            vec![message("E-1"), Message { body: b"changed".to_vec(), ..message("E-1") }],
            "E-1 stopped mismatch",
        ),
        (vec![message(""), message("E\0"), message("E-2")], "- stopped invalid, - stopped invalid"),
        (
            vec![numbered(of("e", "first", "good"), 1), numbered(of("e", "third", "good"), 3)],
            "third stopped early",
        ),
    ];
    let mut stored = Vec::new();
    for (messages, expected) in steps {
        env.send(messages).await?;
        stored.push(expected);
        env.wait_stored(&stored.join(", ")).await?;
    }
    env.wait_handled(3).await?;
    consumer.wait_line("outcome bad stopped").await?;
    consumer.wait_line("outcome good deferred").await?;
    consumer.wait_line("outcome charge retry").await?;
    let error =
        env.text("select last_error from postrider.inbox_deferred where message_id = 'charge'").await?;
    assert!(error.contains("the card service is down"), "{error}");

    // The missing predecessor releases an early message, even one that has stopped.
    env.send([numbered(of("e", "second", "good"), 2)]).await?;
    env.wait_handled(5).await?;
    env.execute("update card_service set up = true").await?;
    assert_eq!(decide(&env, "inbox_retry", "charge").await?, "retrying");
    env.wait_handled(7).await?;
    assert_eq!(decide(&env, "inbox_discard", "bad").await?, "discarded");
    env.wait_handled(8).await?;
    env.send([bad]).await?;
    consumer.wait_line("outcome bad duplicate").await?;
    env.wait_stored("E-1 stopped mismatch, - stopped invalid, - stopped invalid").await?;
    let handled = "select string_agg(id, ' ' order by position) from handled where type <> 'placed'";
    assert_eq!(env.text(handled).await?, "first second third charge cancel good");

    // A handler that misbehaves has failed, and one that has ended its transaction is not called again.
    let faults = [("panic", "failed"), ("swallow", "failed"), ("disconnect", "failed"), ("commit", "poison")];
    env.send(faults.map(|(kind, _)| of(kind, kind, kind))).await?;
    for (id, reason) in faults {
        consumer.wait_line(&format!("outcome {id} stopped")).await?;
        let stored = format!("select reason from postrider.inbox_deferred where message_id = '{id}'");
        assert_eq!(env.text(&stored).await?, reason, "{subject:?}: {id}");
    }
    Ok(())
}

pub(super) async fn deferred_messages_look_like_the_first_delivery_and_then_cost_no_round_trip(
    subject: Subject,
) -> Result<()> {
    let env = TestEnv::new().await?;
    env.queue.bind("amq.topic", env.queue.name()).await?;
    let consumer = Subject { mode: Mode::SINGLE, ..subject }.start(&env).await?;
    let text = |text: &str| Some(text.to_owned());
    let properties = Properties {
        content_encoding: text("identity"),
        priority: Some(3),
        correlation_id: text("C-é"),
        reply_to: text("replies"),
        expiration: text("3600000"),
        timestamp: Some(1_700_000_000),
        app_id: text("shop"),
        ..typed("E-1", "echo").properties
    };
    let mut headers = aggregate("42");
    headers.extend(
        [
            ("text", Value::Text("7\0é".to_owned())),
            ("int", Value::Int(-7)),
            ("long", Value::Long(i64::MAX)),
            ("small", Value::Long(7)),
            ("bool", Value::Bool(true)),
            ("time", Value::Timestamp(1_700_000_000)),
        ]
        .map(|(name, value)| (name.to_owned(), value)),
    );
    let echo = Message { properties, headers, body: vec![0, 255, b'"'] };
    publish(env.queue.url(), "amq.topic", env.queue.name(), vec![echo]).await?;
    consumer.wait_line("outcome E-1 process").await?;
    let seen = consumer.lines("seen E-1 ");
    assert!(seen.len() == 3 && seen.iter().all(|line| *line == seen[0]), "{subject:?}: {seen:#?}");
    assert!(seen[0].contains(&format!("exchange=amq.topic routing_key={} ", env.queue.name())), "{seen:?}");
    assert_eq!(
        consumer.lines("outcome "),
        ["retry", "retry", "process"].map(|end| format!("outcome E-1 {end}"))
    );
    assert_eq!(env.text("select body from handled").await?, r"\x00ff22");

    env.wait_stored("").await?;
    let expected = round_trips::expected(subject);
    assert_eq!(round_trips::count(&env, &consumer.database, expected).await?, expected, "{subject:?}");
    Ok(())
}

/// The failure also rolls back the earlier messages of the batch, which must not end up behind it or become stale.
pub(super) async fn a_failure_in_a_batch_keeps_its_predecessors_first(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    let subject = Subject { mode: Mode { batch_size: 3, ..Mode::BATCHES }, ..subject };
    let _consumer = subject.start_with(&env, |it| it.batch_wait = LIMIT).await?;
    for has_numbers in [true, false] {
        // The handler then fails only once.
        env.execute("select nextval('flaky_calls')").await?;
        let messages = (1..).zip([message("a"), typed("b", "flaky"), message("c")]);
        env.send(messages.map(|(seq, message)| if has_numbers { numbered(message, seq) } else { message }))
            .await?;
        env.wait_until("select count(*) > 0 from handled where id = 'c'").await?;
        let handled = env.text("select string_agg(id, ' ' order by position) from handled").await?;
        assert_eq!(handled, "a b c", "{subject:?}");
        env.reset().await?;
    }
    Ok(())
}

/// Nobody retries a deferred message after the application has renamed its queue.
pub(super) async fn stranded_messages_are_reported_at_the_start(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    let consumer = subject.start(&env).await?;
    env.send([typed("E-1", "fail")]).await?;
    env.wait_stored("E-1 retrying failed").await?;
    consumer.stop().await?;

    let renamed = Queue::declare(env.queue.url(), &env.scope.named("new"), QueueKind::Quorum, &[]).await?;
    let name = renamed.name();
    let warning = env.text(&format!("select postrider.inbox_stranded('report-worker', '{name}')")).await?;
    assert!(!warning.is_empty());
    let consumer = subject.start_with(&env, |it| name.clone_into(&mut it.queue)).await?;
    consumer.wait_logged(&warning).await?;
    // The loop works nevertheless, and does not repeat the warning when it reconnects.
    consumer.wait_status("ready").await?;
    consumer.broker.cut().await?;
    publish(renamed.url(), "", name, vec![of("other", "E-2", "good")]).await?;
    consumer.wait_line("outcome E-2 process").await?;
    assert_eq!(consumer.count_logged(&warning), 1, "{subject:?}");
    Ok(())
}

pub(super) async fn deferred_messages_are_limited(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    env.execute(
        "update card_service set up = false;
         insert into postrider.inbox_limit (consumer, messages) values ('report-worker', 2)",
    )
    .await?;
    let consumer = subject.start(&env).await?;
    env.send([typed("a", "card"), message("b"), message("c"), message("d")]).await?;
    consumer.wait_line("status full").await?;
    assert_eq!(env.text(STORED).await?, "a retrying failed, b blocked");
    env.execute("update card_service set up = true").await?;
    env.expect_handled("a b c d").await?;
    consumer.wait_status("ready").await.map(drop)
}

pub(super) async fn deferred_messages_survive_crashes_and_frozen_processes(subject: Subject) -> Result<()> {
    tokio::try_join!(check_crashes(subject), check_frozen_retry(subject)).map(drop)
}

/// A message that ends the process is stopped, both when it is delivered and when it is retried.
pub(super) async fn check_crashes(subject: Subject) -> Result<()> {
    const EXPECTED: &str = "E-1 stopped crashed, E-2 blocked";
    let env = TestEnv::new().await?;
    env.send([typed("E-1", "crash"), message("E-2")]).await?;
    let run_until_stopped = async || {
        // The first delivery and an attempt beside other handlers are not counted.
        for crashes in 0..=5 {
            let mut consumer = subject.start(&env).await?;
            let stopped = eventually("a crash or a stopped message", LIMIT, async || {
                let stopped = env.text(STORED).await? == EXPECTED;
                Ok((stopped || consumer.has_crashed()?).then_some(stopped))
            });
            if stopped.await? {
                return anyhow::Ok(crashes);
            }
            drop(consumer);
            env.queue.left().await?;
            // This only saves the ten seconds after which an unfinished attempt is repeated.
            env.wait_until("select count(*) = 0 from pg_stat_activity where usename = 'ROLE'").await?;
            env.execute("update postrider.inbox_deferred set due_at = now() where state = 'retrying'")
                .await?;
        }
        anyhow::bail!("the message was not stopped: {}", env.text(STORED).await?)
    };
    assert!(run_until_stopped().await? >= 3, "{subject:?}");
    assert_eq!(decide(&env, "inbox_retry", "E-1").await?, "retrying");
    assert!(run_until_stopped().await? >= 3, "{subject:?}");
    assert_eq!(env.text("select count(*) from handled").await?, "0");
    Ok(())
}

/// The server ends the session of the frozen process, and the second one then takes the retry.
async fn check_frozen_retry(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    env.execute("update card_service set up = false").await?;
    let first = subject.start_with(&env, |it| it.handler_timeout = Some(crate::loops::SHORT_LIMIT)).await?;
    env.send([typed("E-1", "card")]).await?;
    env.wait_stored("E-1 retrying failed").await?;
    let blocker = env.block_handler().await?;
    env.execute("update card_service set up = true").await?;
    env.wait_blocked(1).await?;
    first.freeze()?;
    blocker.batch_execute("commit").await?;
    let _second = subject.start(&env).await?;
    env.wait_handled(1).await?;
    env.wait_stored("").await
}
