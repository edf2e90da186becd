//! How long the relay waits between attempts, and how soon it notices changes to the quarantine.

use std::time::Duration;

use postrider_relay::{Broker, Lsn, Notice, Settings, Verdict, WindowEnd};

use super::env::{MS, READY, RETURNED, SECOND, TestEnv, confirm, nack};
use crate::table::State;
use crate::table::decisions::Action;
use crate::wal::{Event, ROUTES, SCHEDULED};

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
            // Leaving memory adds a short delay.
            let is_near = found
                .iter()
                .zip(expected)
                .all(|(found, expected)| (expected..=expected + 50).contains(found));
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
        // The pause has grown, but not beyond the longest backoff.
        let expected = 200..=1050;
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
fn an_unreachable_table_is_tried_with_a_backoff_and_used_within_seconds_of_its_return() {
    let mut env = TestEnv::new(without_jitter);
    env.holds_tasks = true;
    env.commit_unmappable(1, 1);
    env.windows();
    let mut attempts = vec![env.now];
    while env.now < 60 * SECOND {
        let (id, _) = env.running.take().unwrap();
        env.relay.on_task_result(env.now(), id, None);
        env.now = env.relay.deadline().unwrap();
        env.windows();
        attempts.push(env.now);
    }
    let found = gaps(attempts);
    assert!(found[0] < 500 && found.len() < 30 && found.iter().all(|gap| *gap < 8000), "{found:?}");
    env.finish_task();
    assert_eq!((env.rows(State::Parked), env.snapshot().in_flight_events), (1, 0));
}

#[test]
fn the_rate_limit_spreads_events_evenly_after_a_short_burst() {
    let mut env = TestEnv::new(|settings| {
        without_jitter(settings);
        settings.events_per_second = 100;
    });
    env.commit_all((0..200).map(|aggregate| (aggregate, 1)));
    let found = gaps(env.run_for(SECOND, confirm).into_iter().map(|(at, _)| at));
    assert!((95..=125).contains(&found.len()) && found.iter().all(|gap| *gap <= 20), "{found:?}");
}

#[test]
fn rows_that_were_deleted_with_sql_are_noticed_without_keeping_the_database_busy() {
    for (scan_time, limit) in [(Duration::ZERO, 30 * SECOND), (SECOND, 300 * SECOND)] {
        let mut env = TestEnv::new(|_| {});
        env.commit_unmappable(1, 1);
        env.commit_unmappable(2, 1);
        env.windows();
        // Earlier decisions must not keep the count from running.
        env.decide(Action::Retry, &[], &[]);
        env.decide(Action::Park, &[], &[]);
        env.scan_time = scan_time;
        env.run_for(30 * SECOND, confirm);
        env.table.rows.pop_first();
        env.run_for(limit, confirm);
        assert!(env.time_scanning < env.now / 30, "{:?}", env.time_scanning);
        assert_eq!((env.snapshot().quarantine_events, env.snapshot().parked_aggregates), (1, 1));
        env.commit_all([(1, 2), (2, 2)]);
        assert!(env.run_for(SECOND, confirm).iter().map(|(_, event)| event.aggregate).eq([1]));
    }
}

#[test]
fn automatic_retries_are_rare_while_they_fail_and_follow_each_other_once_one_succeeds() {
    for scan_time in [Duration::ZERO, 300 * MS] {
        let mut env = TestEnv::new(|settings| {
            (settings.attempts, settings.burst_events, settings.backoff.max) = (1, 0, 30 * SECOND);
            settings.auto_retry = true;
        });
        env.scan_time = scan_time;
        env.commit_all((0..4).map(|number| (number * ROUTES + 1, 1)));
        env.run_for(SECOND, |_| RETURNED);
        let failing = gaps(env.run_for(100 * SECOND, |_| RETURNED).into_iter().map(|(at, _)| at));
        let is_near_backoff_max = |gap| (25_000..40_000).contains(gap);
        assert!(!failing.is_empty() && failing.iter().all(is_near_backoff_max), "{failing:?}");
        let working = gaps(env.run_for(60 * SECOND, confirm).into_iter().map(|(at, _)| at));
        // The database spends most of its time on other work.
        let is_prompt = |gap| (5 * scan_time.as_millis()..10_000).contains(gap);
        assert!(working.iter().all(is_prompt), "{working:?}");
        assert_eq!(env.rows(State::Delivered), 4);
    }
}

#[test]
fn finished_rows_are_pruned_within_hours_and_that_is_logged_once() {
    let mut env = TestEnv::new(|_| {});
    env.commit_unmappable(1, 1);
    env.windows();
    env.decide_all(Action::Discard);
    env.run_for(SECOND, confirm);
    env.persisted = Lsn(env.wal.end);
    env.notices.clear();
    for _ in 0..8 {
        env.advance(1800 * SECOND);
        env.windows();
    }
    assert_eq!(env.notices, [Notice::Pruned { rows: 1, requests: 0 }]);
}

#[test]
fn a_relay_follows_a_decision_that_the_stream_would_bring_late() {
    type Delay = fn(&mut TestEnv);
    let cases: [(&str, Delay); 4] = [
        ("a backfill", |env| env.backfill([(1, 1)])),
        ("a lag", |env| {
            env.unix_us = 10_000_000;
            env.commit(1, 1);
        }),
        ("the end of the stream", |env| {
            env.commit(1, 1);
            env.relay.on_stream_cut();
        }),
        ("a full buffer", |env| (1..=8).for_each(|seq| env.commit(1, seq))),
    ];
    for (name, delay) in cases {
        let mut env = TestEnv::new(|settings| settings.in_flight_events = 8);
        delay(&mut env);
        env.table.erase_unstored(1, Event { aggregate: 1, seq: 1, poison: false }, true, &mut env.wal);
        for _ in 0..60 {
            env.advance(50 * MS);
            env.answer_all(nack);
        }
        assert!(env.table.database.decisions.awaited.is_empty(), "{name}");
        assert_eq!(env.snapshot().in_flight_events, 0, "{name}");
    }
}

#[test]
fn a_relay_without_stored_events_leaves_the_table_alone_unless_its_events_are_late() {
    type Change = fn(&mut TestEnv);
    let cases: [(&str, Change, usize); 4] = [
        ("a current event", |env| env.commit(1, 1), 0),
        (
            "a lag without events",
            |env| {
                env.unix_us = 10_000_000;
                env.wal.commit(vec![None]);
            },
            0,
        ),
        ("the end of a stream without events", |env| env.relay.on_stream_cut(), 0),
        ("a full buffer", |env| (1..=8).for_each(|seq| env.commit(1, seq)), 20),
    ];
    for (name, change, allowed) in cases {
        let mut env = TestEnv::new(|settings| settings.in_flight_events = 8);
        env.transactions = 0;
        change(&mut env);
        env.run_for(10 * SECOND, nack);
        assert!(env.transactions <= allowed, "{name}: {}", env.transactions);
    }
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
    let mut env = TestEnv::new(|settings| {
        (settings.attempts, settings.backoff.max) = (1, 10 * SECOND);
        settings.auto_retry = true;
    });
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
