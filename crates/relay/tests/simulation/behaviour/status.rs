//! What the relay tells the status page, the metrics and `verify`.

use std::time::Duration;

use postrider_relay::quarantine::AggregateHash;
use postrider_relay::{
    AggregateKey, Broker, Frame, HoldCause, Lsn, NotReadyReason, Now, Position, QuarantineScope, Reason,
    Snapshot, Verdict, WindowEnd,
};

use super::env::{MS, RETURNED, SECOND, TestEnv, confirm, nack};
use crate::table::State;
use crate::table::decisions::Action;
use crate::wal::{Event, ROUTES, SCHEDULED, due_us};

#[test]
fn the_first_reason_for_not_being_ready_is_reported() {
    type Change = fn(&mut Snapshot);
    let mut snapshot = TestEnv::new(|_| {}).snapshot();
    snapshot.oldest = Some(SECOND);
    assert_eq!(snapshot.trouble(SECOND), None);
    let changes: [(Change, _); 7] = [
        (|snapshot| snapshot.saturated = true, NotReadyReason::Saturated),
        (|snapshot| snapshot.oldest = Some(2 * SECOND), NotReadyReason::Stalled),
        (|snapshot| snapshot.hold = Some(HoldCause::Burst), NotReadyReason::Held),
        (|snapshot| snapshot.quarantine_away = true, NotReadyReason::Quarantine),
        (|snapshot| snapshot.broker = Broker::Blocked, NotReadyReason::Blocked),
        (|snapshot| snapshot.broker = Broker::Down, NotReadyReason::Broker),
        (|snapshot| snapshot.draining = true, NotReadyReason::Draining),
    ];
    for (change, reason) in changes {
        change(&mut snapshot);
        assert_eq!(snapshot.trouble(SECOND), Some(reason));
    }
}

#[test]
fn saturation_begins_a_second_after_the_buffer_has_filled() {
    let mut env = TestEnv::new(|settings| settings.in_flight_events = 3);
    env.advance(60 * SECOND);
    (1..=3).for_each(|seq| env.commit(1, seq));
    env.advance(SECOND);
    assert!(!env.relay.accepting() && !env.snapshot().saturated);
    env.advance(MS);
    env.relay.on_frame(env.now(), Frame::Keepalive { wal_end: Lsn(0), reply_requested: false }).unwrap();
    assert!(env.snapshot().saturated, "a keepalive is no progress");
}

#[test]
fn only_a_confirm_shows_that_a_queue_is_bound() {
    let mut env = TestEnv::new(|_| {});
    env.commit(1, 1);
    env.answer_all(|_| RETURNED);
    assert!(!env.relay.has_routed());
    env.run_for(SECOND, confirm);
    assert!(env.relay.has_routed());
}

#[test]
fn outstanding_events_are_named_only_if_all_of_them_can_be() {
    let mut env = TestEnv::new(|_| {});
    (1..=2).for_each(|seq| env.commit(1, seq));
    env.windows();
    assert_eq!(env.relay.outstanding_ids(2), Some((Lsn(env.wal.end), vec!["1:1", "1:2"])));
    assert_eq!(env.relay.outstanding_ids(1), None);
    env.holds_tasks = true;
    env.commit_unmappable(2, 1);
    env.windows();
    assert_eq!(env.relay.outstanding_ids(9), None, "one is on its way into the quarantine");

    let mut env = TestEnv::new(|_| {});
    env.backfill([(1, 1)]);
    assert_eq!(env.relay.outstanding_ids(9), None, "the rows of a backfill have no common position");
}

#[test]
fn a_stuck_event_says_whether_its_message_is_at_fault() {
    let mut env = TestEnv::new(|settings| (settings.scope, settings.attempts) = (QuarantineScope::Halt, 1));
    env.commit(1, 1);
    env.commit(2, 1);
    env.commit(3, 1);
    let window = env.windows().remove(0);
    let closed = WindowEnd::ChannelClosed { code: 406, text: String::new() };
    let verdict =
        |event: Event| [RETURNED, Verdict::Unanswered, Verdict::Confirmed][event.aggregate as usize - 1];
    env.answer(&window, verdict, closed.clone());
    let alone = env.windows().remove(0);
    env.answer(&alone, verdict, closed);
    env.commit_unmappable(4, 1);
    env.windows();
    let stuck = env.relay.stuck_events(env.now());
    let found: Vec<_> = stuck
        .iter()
        .map(|one| (one.reason, one.is_message_at_fault, one.retry_at.map(|at| at > env.now)))
        .collect();
    let expected = [
        (Reason::Unrouted, false, Some(true)),
        (Reason::ChannelClosed, true, Some(true)),
        (Reason::NullColumn, true, None),
    ];
    assert_eq!(found, expected);
}

#[test]
fn spilled_events_are_described_until_they_are_delivered() {
    let mut env = TestEnv::with_spilling(1 << 30, |settings| settings.in_flight_events = 8);
    for seq in 1..=8 {
        env.wal.now_us = i64::from(seq);
        env.commit(1, seq);
    }
    env.run_for(100 * MS, nack);
    for _ in 0..2 {
        let waiting = env.relay.waiting();
        assert_eq!(
            (waiting.spilled_events, waiting.spilled_since_us, waiting.is_at_limit),
            (8, Some(1), false)
        );
        env.run_for(2 * SECOND, nack);
    }
    env.run_for(5 * SECOND, |event| if event.seq == 1 { Verdict::Confirmed } else { Verdict::Nacked });
    assert_eq!(env.relay.waiting().spilled_since_us, Some(2));
    while env.rows(State::Waiting) > 0 {
        env.run_for(10 * MS, confirm);
    }
    assert_eq!(env.relay.waiting().spilled_since_us, None);
}

#[test]
fn a_scheduled_event_is_late_from_its_due_time_until_it_is_delivered() {
    let event = Event { aggregate: SCHEDULED, seq: 1, poison: false };
    let due = Duration::from_micros(due_us(event).unwrap().cast_unsigned());
    let lateness = |env: &TestEnv| {
        env.relay.waiting().lateness_at(Now { mono: env.now, unix_us: env.table.database.now_us })
    };
    // The database stops answering before the row is stored, after a survey, or never.
    for answers_for in [Some(Duration::ZERO), Some(2 * SECOND), None] {
        let mut env = TestEnv::new(|_| {});
        env.commit(SCHEDULED, 1);
        let answered = answers_for.unwrap_or_default();
        env.run_for(answered, nack);
        env.holds_tasks = answers_for.is_some();
        env.run_for(due.saturating_sub(answered + SECOND), nack);
        assert_eq!(lateness(&env), Duration::ZERO);
        env.run_for(6 * SECOND, nack);
        assert!((3 * SECOND..=5 * SECOND).contains(&lateness(&env)), "{answers_for:?}: {:?}", lateness(&env));
        env.holds_tasks = false;
        env.finish_task();
        while env.rows(State::Scheduled) > 0 {
            env.run_for(10 * MS, confirm);
        }
        assert_eq!(lateness(&env), Duration::ZERO);
    }
}

/// The manual allows 100 bytes for each. The figure cannot be below the 16 bytes of a hash and the 12 of a position.
#[test]
fn the_memory_figure_counts_each_parked_or_spilled_aggregate() {
    const AGGREGATES: usize = 400;
    let aggregates = || (0..u32::try_from(AGGREGATES).unwrap()).map(|number| (number * ROUTES + 1, 1));
    for (verdict, state) in [(RETURNED, State::Parked), (Verdict::Nacked, State::Waiting)] {
        let mut env = TestEnv::with_spilling(1 << 30, |settings| {
            (settings.in_flight_events, settings.attempts, settings.burst_events) = (1, 1, 0);
        });
        env.commit_all(aggregates());
        env.run_for(10 * SECOND, |_| verdict);
        assert_eq!(env.rows(state), AGGREGATES);
        env.relay.on_session_start(env.now());
        env.relay.on_broker_state(env.now(), Broker::Down);
        env.windows();
        let bytes = env.snapshot().memory_bytes;
        assert!((28 * AGGREGATES..=100 * AGGREGATES).contains(&bytes), "{bytes} bytes for {state:?}");
    }
}

#[test]
fn a_request_counts_against_the_byte_limit_with_its_size() {
    let mut env = TestEnv::new(|_| {});
    env.holds_tasks = true;
    let keys: Vec<_> =
        (0..300).map(|id| AggregateHash::of(&AggregateKey::new("order", &id.to_string()))).collect();
    env.decide(Action::Retry, &keys, &[Position::default(); 200]);
    env.stream();
    let bytes = env.snapshot().in_flight_bytes;
    assert!((12 * 500..32 * 500).contains(&bytes), "{bytes}");
}
