//! One aggregate, route or burst of failures does not stop the others, and scheduled events wait for their time.

use std::time::Duration;

use postrider_relay::quarantine::task::RequestRow;
use postrider_relay::{HoldCause, Verdict, WindowEnd};

use super::env::{TestEnv, events};
use crate::table::State;
use crate::waiting::ROW_BYTES;
use crate::wal::{Event, SCHEDULED, due_us, route};

pub(super) const STEP: Duration = Duration::from_millis(50);

fn small_buffer(spill_rows: u64) -> TestEnv {
    TestEnv::with_spilling(spill_rows * ROW_BYTES, |settings| settings.in_flight_events = 40)
}

/// Runs `rounds` round trips to the broker, reading only while the relay accepts frames. Returns the confirmed events.
pub(super) fn run(env: &mut TestEnv, rounds: usize, verdict: impl Fn(Event) -> Verdict) -> Vec<(u32, u32)> {
    let mut confirmed = Vec::new();
    for _ in 0..rounds {
        env.advance(STEP);
        while env.relay.accepting()
            && let Some(frame) = env.walsender.next(&env.wal)
        {
            env.relay.on_frame(env.now(), frame).unwrap();
        }
        for window in env.windows() {
            let is_confirmed = |&(aggregate, seq): &_| {
                verdict(Event { aggregate, seq, poison: false }) == Verdict::Confirmed
            };
            confirmed.extend(events(&window).into_iter().filter(is_confirmed));
            env.answer(&window, &verdict, WindowEnd::Complete);
        }
    }
    confirmed
}

pub(super) fn full_queue(event: Event) -> Verdict {
    if route(event) == 1 { Verdict::Nacked } else { Verdict::Confirmed }
}

#[test]
fn a_busy_aggregate_is_spilled_and_delivered_in_order() {
    let mut env = small_buffer(10_000);
    (1..=500).for_each(|seq| env.commit_unread(1, seq));
    env.commit_unread(2, 1);
    let mut confirmed = run(&mut env, 30, |_| Verdict::Confirmed);
    assert!(confirmed.contains(&(2, 1)), "{confirmed:?}");
    assert_eq!(env.reported.map(|lsn| lsn.0), Some(env.wal.end));
    assert_eq!(env.relay.snapshot(env.now()).quarantine_events, 0);
    confirmed.extend(run(&mut env, 600, |_| Verdict::Confirmed));
    assert!(confirmed.iter().filter(|(aggregate, _)| *aggregate == 1).map(|(_, seq)| *seq).eq(1..=500));
    assert_eq!((env.table.rows.len(), env.relay.waiting().spilled_aggregates), (0, 0));
}

#[test]
fn a_full_queue_does_not_keep_other_spilled_events_from_being_read() {
    let mut env = small_buffer(10_000);
    (0..1500).for_each(|number| env.commit_unread(number * 5 + 1, 1));
    (1..=100).for_each(|seq| env.commit_unread(2, seq));
    assert_eq!(run(&mut env, 300, full_queue).len(), 100);
    assert!(env.relay.waiting().spilled_events > 1400);
    env.advance(Duration::from_secs(40));
    assert_eq!(run(&mut env, 100, |_| Verdict::Confirmed).len(), 1500);
}

#[test]
fn reading_pauses_at_the_spill_limit() {
    let mut env = small_buffer(50);
    (1..=500).for_each(|seq| env.commit_unread(1, seq));
    run(&mut env, 50, full_queue);
    let waiting = env.relay.waiting();
    assert!(waiting.is_at_limit && waiting.spilled_events == 50 && !env.relay.accepting(), "{waiting:?}");
    env.advance(Duration::from_secs(40));
    assert!(run(&mut env, 700, |_| Verdict::Confirmed).into_iter().map(|(_, seq)| seq).eq(1..=500));
}

#[test]
fn the_breaker_keeps_reading_when_held_events_fill_the_buffer() {
    let mut env = small_buffer(0);
    env.wal.commit((0..500).map(|aggregate| Some(Event { aggregate, seq: 1, poison: true })).collect());
    run(&mut env, 30, |_| Verdict::Confirmed);
    assert_eq!(env.relay.snapshot(env.now()).hold, Some(HoldCause::Burst));
    env.commit_unread(501, 1);
    assert_eq!(run(&mut env, 2, |_| Verdict::Confirmed), [(501, 1)]);
    assert_eq!(env.table.rows.len(), 500);
}

#[test]
fn a_request_is_executed_behind_a_full_buffer() {
    let mut env = small_buffer(0);
    env.wal.commit(vec![Some(Event { aggregate: 2, seq: 1, poison: true })]);
    (1..=100).for_each(|seq| env.commit_unread(1, seq));
    run(&mut env, 3, full_queue);
    let position = *env.table.rows.keys().next().unwrap();
    let argument = format!(r#"{{"slot": "postrider", "positions": ["{position}"], "before": "1/0"}}"#);
    env.table.database.requests.push(RequestRow {
        id: 1,
        verb: "discard".into(),
        argument,
        by: "ada".into(),
    });
    run(&mut env, 30, full_queue);
    assert!(!env.relay.accepting());
    assert_eq!(env.table.rows[&position].state, State::Discarded);
}

#[test]
fn a_scheduled_event_is_sent_when_the_database_says_that_it_is_due() {
    let mut env = small_buffer(0);
    env.commit_unread(SCHEDULED, 30);
    env.table.database.now_us = due_us(Event { aggregate: SCHEDULED, seq: 30, poison: false }).unwrap() - 1;
    assert_eq!(run(&mut env, 100, |_| Verdict::Confirmed), []);
    assert_eq!((env.reported.map(|lsn| lsn.0), env.relay.waiting().scheduled_events), (Some(env.wal.end), 1));
    env.table.database.now_us += 1;
    assert_eq!(run(&mut env, 3, |_| Verdict::Confirmed), [(SCHEDULED, 30)]);
    assert!(env.table.rows.is_empty());
}
