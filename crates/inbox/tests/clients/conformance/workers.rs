//! One worker, eight workers and batches, directly and through a pooler.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use anyhow::Result;
use testenv::consumer::Message;
use testenv::{Direction, LIMIT, eventually};
use tokio::time::sleep;

use crate::env::{TestEnv, alone, message, text_header, typed};
use crate::loops::Subject;
use crate::modes::Mode;

/// Everything about a backlog that must not depend on the mode.
#[derive(Debug, PartialEq)]
struct Results {
    /// The driver's `outcome` lines, by message, without those that only postpone it.
    outcomes: Vec<String>,
    stored: String,
    inbox: String,
    /// What remains of the writes of the faulty handlers.
    leftovers: String,
}

fn of_aggregate(aggregate: &str, id: &str, kind: &str) -> Message {
    let headers = [("aggregate_type", "order"), ("aggregate_id", aggregate), ("tenant", aggregate)];
    Message { headers: headers.map(|(name, value)| text_header(name, value)).into(), ..typed(id, kind) }
}

/// Mixes every kind of failure, a mismatch and duplicates into a backlog of four aggregates.
async fn check_faults(subject: Subject) -> Result<Results> {
    const FAULTS: [(&str, &str); 9] = [
        ("fail", "failed"),
        ("late", "failed"),
        ("panic", "failed"),
        ("swallow", "failed"),
        ("disconnect", "failed"),
        ("poison", "poison"),
        ("rollback", "poison"),
        ("restart", "poison"),
        ("commit", "poison"),
    ];
    let env = TestEnv::new().await?;
    let mut messages = Vec::new();
    for number in 0..100 {
        let aggregate = (number % 4).to_string();
        let kind = match number {
            5 => "flaky",
            16 => "conflict",
            _ => "good",
        };
        messages.push(of_aggregate(&aggregate, &number.to_string(), kind));
        if let (9, Some((kind, _))) = (number % 11, FAULTS.get(number / 11)) {
            messages.push(of_aggregate(kind, kind, kind));
            messages.push(of_aggregate("0", "0", "good"));
        }
    }
    messages.insert(50, Message { body: b"changed".to_vec(), ..of_aggregate("1", "1", "good") });
    let settled = messages.len() - FAULTS.iter().filter(|(_, reason)| *reason == "failed").count();
    env.send(messages).await?;
    let consumer = subject.start(&env).await?;
    let is_final = |line: &&String| !line.ends_with(" retry") && !line.ends_with(" deferred");
    let lines = eventually("every outcome and a late write", LIMIT, async || {
        let lines = consumer.lines("outcome ");
        let has_outcome = |id: &str| lines.iter().any(|line| line.starts_with(&format!("outcome {id} ")));
        let is_done = lines.iter().filter(is_final).count() >= settled
            && FAULTS.iter().all(|(id, _)| has_outcome(id))
            && !consumer.lines("late ").is_empty();
        Ok(is_done.then_some(lines))
    })
    .await?;
    let of = |id: &str| -> Vec<_> {
        lines.iter().filter_map(|line| line.strip_prefix(&format!("outcome {id} "))).collect()
    };
    assert_eq!(of("5"), ["retry", "retry", "process"], "{subject:?}");
    assert_eq!(of("16"), ["process"], "{subject:?}: a conflict is not an attempt");
    for (id, reason) in FAULTS {
        let outcome = if reason == "failed" { "retry" } else { "stopped" };
        assert!(of(id).iter().all(|found| *found == outcome), "{subject:?}: {id}: {:?}", of(id));
        let stored = format!("select reason from postrider.inbox_deferred where message_id = '{id}'");
        assert_eq!(env.text(&stored).await?, reason, "{subject:?}: {id}");
    }
    let mut outcomes: Vec<_> = lines.iter().filter(is_final).cloned().collect();
    outcomes.sort();
    let stored =
        "select string_agg(concat_ws(' ', message_id, state, reason), ', ' order by message_id collate \"C\")
        from postrider.inbox_deferred where reason is not null and message_id <> '5'";
    let stored = env.text(stored).await?;
    assert!(stored.starts_with("1 stopped mismatch, commit stopped poison, "), "{subject:?}: {stored}");

    let summary =
        "select concat_ws(' ', count(*), count(distinct id), count(*) filter (where id::int < previous))
        from (select id, lag(id::int) over (partition by tenant order by position) as previous
              from handled where type in ('good', 'flaky', 'conflict')) as ordered";
    assert_eq!(env.text(summary).await?, "100 100 0", "{subject:?}: each once and in order");
    // Only a write that followed the handler's own rollback can remain, and it is not repeated.
    let leftovers = "select string_agg(id, ' ') from handled where type not in ('good', 'flaky', 'conflict')";
    let leftovers = env.text(leftovers).await?;
    assert!(["", "restart"].contains(&leftovers.as_str()), "{subject:?}: {leftovers}");
    let shared = env.text("select count(distinct transaction) < count(*) from handled").await?;
    assert!(subject.mode.batch_size > 1 || shared == "false", "{subject:?}");
    let inbox = "select string_agg(concat_ws(' ', message_id, status, attempts), ', ' order by message_id)
        from postrider.inbox";
    Ok(Results { outcomes, stored, inbox: env.text(inbox).await?, leftovers })
}

/// Runs the same backlog in every mode, whichever is selected.
async fn compare_modes(subject: Subject, pooled: bool) -> Result<()> {
    let run = |mode| check_faults(Subject { mode: Mode { pooled, ..mode }, ..subject });
    let single = run(Mode::SINGLE).await?;
    for mode in [Mode::WORKERS, Mode::BATCHES] {
        assert_eq!(run(mode).await?, single, "{:?} in {mode:?}", subject.kind);
    }
    Ok(())
}

pub(super) async fn faults_have_the_same_results_in_every_mode(subject: Subject) -> Result<()> {
    compare_modes(subject, false).await
}

pub(super) async fn faults_have_the_same_results_in_every_mode_through_a_pooler(
    subject: Subject,
) -> Result<()> {
    compare_modes(subject, true).await
}

/// Concurrent batches update the same rows in different orders, so they deadlock or fail to serialize.
pub(super) async fn real_conflicts_cost_no_attempt(subject: Subject) -> Result<()> {
    let check = async |level: &str| {
        let env = TestEnv::new().await?;
        env.execute(&format!(
            "alter role ROLE set default_transaction_isolation = '{level}';
             alter role ROLE set deadlock_timeout = '50ms';
             insert into report select row::text, 0 from generate_series(0, 6) as row"
        ))
        .await?;
        env.send((0..120).map(|id: u32| {
            let mut increment = of_aggregate(&id.to_string(), &id.to_string(), "increment");
            increment.headers[2] = text_header("tenant", &(id % 7).to_string());
            increment
        }))
        .await?;
        let mode = Mode { workers: 4, batch_size: 10, prefetch: 80, ..subject.mode };
        let _consumer = Subject { mode, ..subject }.start(&env).await?;
        env.wait_until("select count(*) = 120 from postrider.inbox").await?;
        let summary = "select concat_ws(' ', (select sum(counter) from report), max(attempts), max(status),
            (select string_agg(distinct isolation, ', ') from handled)) from postrider.inbox";
        assert_eq!(env.text(summary).await?, format!("120 1 completed {level}"), "{subject:?}");
        env.expect_no_failure().await
    };
    tokio::try_join!(check("read committed"), check("serializable")).map(drop)
}

pub(super) async fn workers_and_batches_share_one_backoff_in_an_outage(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    let mode = Mode { workers: 4, batch_size: 100, prefetch: 800, pooled: false, ..subject.mode };
    let consumer = Subject { mode, ..subject }.start(&env).await?;
    env.send([message("first")]).await?;
    env.wait_handled(1).await?;
    env.execute("alter role ROLE nologin").await?;
    env.execute("select pg_terminate_backend(pid, 60000) from pg_stat_activity where usename = 'ROLE'")
        .await?;
    // The predicate only counts error responses and never cuts.
    let refusals = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&refusals);
    let _armed = consumer.database.cut_inside_frame(Direction::ToClient, move |frame| {
        count.fetch_add(usize::from(frame.kind == b'E'), Relaxed);
        false
    });
    env.send((0..100).map(|id| of_aggregate(&id.to_string(), &id.to_string(), "placed"))).await?;
    eventually("a refused login", LIMIT, async || Ok((refusals.load(Relaxed) > 0).then_some(()))).await?;
    sleep(Duration::from_secs(2)).await;
    // One worker makes five tries in this time. With a backoff for each message, there would be hundreds.
    let refused = refusals.load(Relaxed);
    assert!(refused <= 20, "{subject:?}: {refused} logins");
    env.execute("alter role ROLE login").await?;
    env.wait_handled(101).await?;
    env.expect_no_failure().await
}

pub(super) async fn a_shutdown_does_not_wait_for_the_rest_of_a_batch(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    env.send((0..100).map(|id| Message { body: b"300".to_vec(), ..typed(&id.to_string(), "busy") })).await?;
    let mode = Mode { workers: 1, batch_size: 100, prefetch: 100, ..subject.mode };
    let consumer = Subject { mode, ..subject }.start(&env).await?;
    // The first batch can be small, because it starts while the messages are still arriving.
    env.wait_until("select last_value >= (select count(*) + 3 from handled) from handled_position_seq")
        .await?;
    let calls = "select last_value from handled_position_seq";
    let before: u32 = env.text(calls).await?.parse()?;
    consumer.stop().await?;
    let after: u32 = env.text(calls).await?.parse()?;
    assert!(after < before + 20, "{subject:?}: {before} calls, then {after}");
    let rows = "select count(*) from postrider.inbox";
    assert_eq!(env.text(rows).await?, env.text("select count(*) from handled").await?, "{subject:?}");
    Ok(())
}

pub(super) async fn aggregates_run_concurrently_and_batches_share_a_transaction(
    subject: Subject,
) -> Result<()> {
    let env = TestEnv::new().await?;
    let blocker = env.block_handler().await?;
    env.send((0..8).map(|id| of_aggregate(&id.to_string(), &id.to_string(), "placed"))).await?;
    let consumer =
        subject.start_with(&env, |it| (it.prefetch, it.workers, it.batch_size) = (8, 8, 1)).await?;
    env.wait_blocked(8).await?;
    blocker.batch_execute("commit").await?;
    env.wait_handled(8).await?;
    consumer.stop().await?;
    env.queue.left().await?;
    env.send((8..108).map(|id| of_aggregate("0", &id.to_string(), "placed"))).await?;
    let _consumer = subject.start_with(&env, |it| (it.prefetch, it.batch_size) = (40, 10)).await?;
    env.wait_handled(108).await?;
    let largest = "select max(count) between 2 and 10 from (select count(*) from handled group by transaction) as sizes";
    assert_eq!(env.text(largest).await?, "true");
    Ok(())
}

/// The handlers of a batch share their savepoints, so such a rollback also undoes the messages in between.
pub(super) async fn a_rollback_to_the_savepoint_of_another_handler_loses_no_message(
    subject: Subject,
) -> Result<()> {
    let env = TestEnv::new().await?;
    let subject = Subject { mode: Mode { batch_size: 4, ..subject.mode }, ..subject };
    let _consumer =
        subject.start_with(&env, |it| (it.workers, it.prefetch, it.batch_wait) = (1, 8, LIMIT)).await?;
    let query = |id: &str, statement: &str| Message { body: statement.into(), ..typed(id, "query") };
    // The rollback is followed by another claim, or by the commit.
    for position in [2, 3] {
        let mut batch = vec![query("a", "savepoint step"), message("b"), message("c")];
        batch.insert(position, alone("stray", "query", "rollback to savepoint step"));
        env.send(batch).await?;
        // On its own, the message fails because it has no such savepoint.
        env.discard_stored("stray retrying failed").await?;
        env.wait_handled(3).await?;
        assert_eq!(env.text("select string_agg(id, ' ' order by position) from handled").await?, "a b c");
        env.reset().await?;
    }
    Ok(())
}

/// What a handler sets stays in effect for the rest of its batch, and can make a healthy handler fail with any error.
pub(super) async fn a_failure_behind_another_handler_costs_no_attempt(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    let subject = Subject { mode: Mode { batch_size: 3, ..subject.mode }, ..subject };
    let consumer =
        subject.start_with(&env, |it| (it.workers, it.prefetch, it.batch_wait) = (1, 8, LIMIT)).await?;
    let hides_tables = Message { body: "set local search_path = pg_catalog".into(), ..typed("a", "query") };
    env.send([hides_tables, typed("b", "good"), typed("c", "good")]).await?;
    consumer.wait_line("outcome c process").await?;
    let expected = ["outcome a process", "outcome b process", "outcome c process"];
    assert_eq!(consumer.lines("outcome "), expected, "{subject:?}");
    env.expect_no_failure().await
}
