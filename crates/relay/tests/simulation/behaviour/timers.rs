//! How long the relay waits between attempts, and between the tasks that watch the quarantine.

use std::sync::Arc;
use std::time::Duration;

use postrider_relay::quarantine::task::Task;
use postrider_relay::{Broker, Lsn, Notice, Settings, Verdict, WindowEnd};

use super::env::{MS, READY, RETURNED, SECOND, TestEnv, confirm, nack};
use crate::table::State;
use crate::table::decisions::Action;
use crate::wal::{ROUTES, SCHEDULED};

fn without_jitter(settings: &mut Settings) {
    settings.backoff.jitter = 0.0;
    // Slot checks must not wake the relay in place of its other deadlines.
    settings.report_every = 3600 * SECOND;
}

/// The whole milliseconds between consecutive times.
fn gaps(times: impl IntoIterator<Item = Duration>) -> Vec<u128> {
    let times: Vec<_> = times.into_iter().collect();
    times.windows(2).map(|pair| pair[1].saturating_sub(pair[0]).as_millis()).collect()
}

fn task_gaps(env: &TestEnv, is_wanted: impl Fn(&Task) -> bool) -> Vec<u128> {
    gaps(env.tasks.iter().filter(|(_, task)| is_wanted(task)).map(|(at, _)| *at))
}

/// Where a failing event waits between its attempts.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Place {
    Memory,
    Spilled,
    Scheduled,
    /// It is being retried, and is too large to stay in memory beside another row.
    Deferred,
}

fn with_event_in(place: Place) -> TestEnv {
    let mut env = TestEnv::with_spilling(1 << 30, |settings| {
        without_jitter(settings);
        settings.attempts = 6;
        settings.in_flight_events = if place == Place::Spilled { 1 } else { 100 };
    });
    match place {
        Place::Memory | Place::Spilled => env.commit(1, 1),
        Place::Scheduled => {
            env.table.database.now_us = 60_000_000;
            env.commit(SCHEDULED, 1);
        }
        Place::Deferred => {
            env.wal.padding = 1 << 20;
            (1..=2).for_each(|seq| env.commit(1, seq));
            let window = env.windows().remove(0);
            env.answer(
                &window,
                |_| Verdict::Unanswered,
                WindowEnd::ChannelClosed { code: 406, text: String::new() },
            );
            env.windows();
            env.decide_all(Action::Retry);
        }
    }
    env
}

#[test]
fn the_backoff_doubles_and_the_attempts_run_out_wherever_an_event_waits() {
    for place in [Place::Memory, Place::Spilled, Place::Scheduled, Place::Deferred] {
        for verdict in [Verdict::Nacked, RETURNED] {
            let mut env = with_event_in(place);
            let found = gaps(env.run_for(6 * SECOND, |_| verdict).into_iter().map(|(at, _)| at));
            let expected = [100, 200, 400, 800, 1600];
            // Leaving memory can take one inspection.
            let is_near = found
                .iter()
                .zip(expected)
                .all(|(found, expected)| (expected..=expected + 20).contains(found));
            assert!(found.len() == expected.len() && is_near, "{place:?}, {verdict:?}: {found:?}");
            assert_eq!(env.rows(State::Parked) > 0, verdict == RETURNED, "{place:?}");
        }
    }
}

#[test]
fn a_full_queue_gets_one_attempt_per_pause_however_many_aggregates_wait() {
    for in_flight_events in [1000, 1] {
        let mut env = TestEnv::with_spilling(1 << 30, |settings| {
            without_jitter(settings);
            (settings.in_flight_events, settings.backoff.max) = (in_flight_events, SECOND);
        });
        env.commit_all((0..50).map(|number| (number * ROUTES + 1, 1)));
        env.run_for(20 * SECOND, nack);
        let found = gaps(env.run_for(4 * SECOND, nack).into_iter().map(|(at, _)| at));
        // In memory, the pause is a fiftieth of the time without a confirm. Spilled rows share one backoff.
        let expected = if in_flight_events == 1 { 1000..=1020 } else { 390..=490 };
        assert!(
            found.len() > 1 && found.iter().all(|gap| expected.contains(gap)),
            "{in_flight_events}: {found:?}"
        );
        assert_eq!(env.run_for(3 * SECOND, confirm).len(), 50);
    }
}

#[test]
fn a_reconnect_or_an_operator_ends_the_wait_for_a_route() {
    type Remedy = fn(&mut TestEnv);
    let reconnect: Remedy =
        |env| [Broker::Down, READY].into_iter().for_each(|state| env.relay.on_broker_state(env.now(), state));
    let cases: [(Remedy, &[Verdict]); 5] = [
        (reconnect, &[RETURNED, Verdict::Nacked]),
        (|env| env.decide(Action::Retry, &[], &[]), &[RETURNED, Verdict::Nacked]),
        (|env| env.request("retry", &[]), &[RETURNED, Verdict::Nacked]),
        (|env| env.decide(Action::Discard, &[], &[]), &[Verdict::Nacked]),
        (|env| env.request("discard", &[]), &[Verdict::Nacked]),
    ];
    for (number, (remedy, verdicts)) in cases.into_iter().enumerate() {
        for &verdict in verdicts {
            let mut env =
                TestEnv::new(|settings| (settings.attempts, settings.backoff.max) = (1000, 4 * SECOND));
            env.commit_all((0..10).map(|number| (number * ROUTES + 1, 1)));
            env.run_for(100 * SECOND, |_| verdict);
            while env.run_for(10 * MS, |_| verdict).is_empty() {}
            remedy(&mut env);
            assert!(!env.run_for(10 * MS, confirm).is_empty(), "case {number}, {verdict:?}");
        }
    }
}

#[test]
fn a_failed_task_is_repeated_with_a_backoff_of_at_most_five_seconds() {
    let mut env = TestEnv::new(without_jitter);
    env.holds_tasks = true;
    env.commit_unmappable(1, 1);
    env.windows();
    for _ in 0..8 {
        let (id, _) = env.running.take().unwrap();
        env.relay.on_task_result(env.now(), id, None);
        env.now = env.relay.deadline().unwrap();
        env.windows();
    }
    assert_eq!(
        task_gaps(&env, |task| matches!(task, Task::Store(_))),
        [100, 200, 400, 800, 1600, 3200, 5000, 5000]
    );
}

#[test]
fn the_rate_limit_sets_a_deadline_for_each_event_and_allows_a_burst_of_a_tenth_of_a_second() {
    let mut env = TestEnv::new(|settings| {
        without_jitter(settings);
        settings.events_per_second = 64;
    });
    env.commit_all((0..12).map(|aggregate| (aggregate, 1)));
    let found = gaps(env.run_for(SECOND, confirm).into_iter().map(|(at, _)| at));
    assert_eq!(found, [0, 0, 0, 0, 0, 9, 15, 15, 15, 15, 15]);
}

#[test]
fn rows_that_were_deleted_with_sql_are_noticed_and_a_slow_count_is_repeated_less_often() {
    for (task_time, interval) in [(Duration::ZERO, 10_000), (200 * MS, 20_000)] {
        let mut env = TestEnv::new(|_| {});
        env.commit_unmappable(1, 1);
        env.commit_unmappable(2, 1);
        env.windows();
        // Earlier decisions must not keep the count from running.
        env.decide(Action::Retry, &[], &[]);
        env.decide(Action::Park, &[], &[]);
        env.run_for(MS, confirm);
        env.table.rows.pop_first();
        env.task_time = task_time;
        env.run_for(35 * SECOND, confirm);
        let gap = task_gaps(&env, |task| matches!(task, Task::Recount { .. }))[0];
        assert!((interval..interval + 500).contains(&gap), "{gap} ms");
        assert_eq!((env.snapshot().quarantine_events, env.snapshot().parked_aggregates), (1, 1));
        env.commit_all([(1, 2), (2, 2)]);
        assert!(env.run_for(SECOND, confirm).iter().map(|(_, event)| event.aggregate).eq([1]));
    }
}

#[test]
fn automatic_retries_are_rare_while_they_fail_and_follow_each_other_once_one_succeeds() {
    for (task_time, interval) in [(Duration::ZERO, 1000), (200 * MS, 2000)] {
        let mut env = TestEnv::with_options(
            |options| options.auto_retry = true,
            |settings| (settings.attempts, settings.burst_events, settings.backoff.max) = (1, 0, 10 * SECOND),
        );
        env.task_time = task_time;
        env.commit_all((0..3).map(|number| (number * ROUTES + 1, 1)));
        env.run_for(25 * SECOND, |_| RETURNED);
        env.run_for(20 * SECOND, confirm);
        assert_eq!(env.rows(State::Delivered), 3);
        let found = task_gaps(&env, |task| matches!(task, Task::AutoRetry));
        let expected = [10_000, 10_000, 10_000, interval, interval];
        let is_near = found
            .iter()
            .zip(expected)
            .all(|(found, expected)| (expected..2 * expected + 500).contains(found));
        assert!(found.len() == expected.len() && is_near, "{found:?}");
    }
}

#[test]
fn pruning_runs_once_an_hour_and_is_logged_if_it_deletes_rows() {
    let mut env = TestEnv::new(|_| {});
    env.commit_unmappable(1, 1);
    env.windows();
    env.decide_all(Action::Discard);
    env.run_for(SECOND, confirm);
    env.persisted = Lsn(env.wal.end);
    env.notices.clear();
    for _ in 0..5 {
        env.advance(1800 * SECOND);
        env.windows();
    }
    assert_eq!(task_gaps(&env, |task| matches!(task, Task::Prune { .. })), [3_601_000, 3_600_000]);
    assert_eq!(env.notices, [Notice::Pruned { rows: 1, requests: 0 }]);
}

#[test]
fn a_relay_that_is_behind_looks_for_decisions_once_a_second() {
    type Change = fn(&mut TestEnv);
    let cases: [(Change, bool); 6] = [
        (|env| env.commit(1, 1), false),
        (|env| env.backfill([(1, 1)]), true),
        (
            |env| {
                env.unix_us = 2_000_000;
                env.commit(1, 1);
            },
            true,
        ),
        (
            |env| {
                env.unix_us = 2_000_000;
                env.wal.commit(vec![None]);
            },
            false,
        ),
        (
            |env| {
                env.commit(1, 1);
                env.relay.on_stream_cut();
            },
            true,
        ),
        (|env| env.relay.on_stream_cut(), false),
    ];
    for (number, (change, is_behind)) in cases.into_iter().enumerate() {
        let mut env = TestEnv::new(|_| {});
        env.tasks.clear();
        change(&mut env);
        env.run_for(1500 * MS, nack);
        assert_eq!(env.tasks.len(), usize::from(is_behind), "case {number}: {:?}", env.tasks);
    }
}

#[test]
fn requests_are_read_ahead_of_the_stream_once_a_second_while_the_buffer_is_full() {
    let mut env = TestEnv::new(|settings| settings.in_flight_events = 1);
    env.tasks.clear();
    env.commit(1, 1);
    env.run_for(3500 * MS, nack);
    let reads_requests = |(_, task): &(_, Arc<Task>)| matches!(&**task, Task::Survey(survey) if survey.requests_except.is_some());
    assert!(env.tasks.len() == 3 && env.tasks.iter().all(reads_requests), "{:?}", env.tasks);
}

#[test]
fn a_scheduled_event_that_the_application_cancels_stops_counting_before_it_is_due() {
    let mut env = TestEnv::new(|_| {});
    env.commit(SCHEDULED, 4);
    env.windows();
    env.table.rows.values_mut().for_each(|row| row.is_cancelled = true);
    env.run_for(2 * SECOND, confirm);
    assert_eq!((env.rows(State::Discarded), env.relay.waiting().scheduled_events), (1, 0));
}

#[test]
fn an_automatic_retry_probes_a_route_that_was_given_up_a_moment_ago() {
    let mut env = TestEnv::with_options(
        |options| options.auto_retry = true,
        |settings| (settings.attempts, settings.backoff.max) = (1, 10 * SECOND),
    );
    env.commit_unmappable(2, 1);
    env.run_for(9 * SECOND, confirm);
    env.commit_unread(1, 1);
    env.run_for(MS, |_| RETURNED);
    assert_eq!(env.run_for(2 * SECOND, confirm).len(), 1);
}

#[test]
fn the_backoff_applies_while_a_hold_overflows() {
    let mut env = TestEnv::new(|settings| (settings.burst_events, settings.in_flight_events) = (1, 4));
    env.commit_unmappable(2, 1);
    env.commit_all((1..=4).map(|seq| (1, seq)));
    env.run_for(MS, nack);
    assert!(env.snapshot().hold.is_some() && env.run_for(50 * MS, nack).is_empty());
}
