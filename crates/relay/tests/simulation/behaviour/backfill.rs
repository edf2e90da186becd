//! New events wait for a backfill, so its events never wait for a route or a hold, and they are never spilled.

use postrider_relay::{Notice, QuarantineScope, Settings, Unrouted, Verdict, WindowEnd};

use super::env::{MS, RETURNED, SECOND, TestEnv, confirm, nack};
use crate::settings::{COPIES, copies};
use crate::table::State;

#[test]
fn an_unrouted_event_is_quarantined_at_once_unless_it_would_be_dropped_or_must_halt() {
    type Change = fn(&mut Settings);
    let cases: [(Change, _); 4] = [
        (|_| {}, 3),
        (|settings| settings.burst_events = 1, 3),
        (|settings| settings.unrouted = Unrouted::Accept, 0),
        (|settings| settings.scope = QuarantineScope::Halt, 0),
    ];
    for (change, parked) in cases {
        let mut env = TestEnv::new(change);
        env.backfill([(1, 1), (6, 1)]);
        env.answer_all(|_| RETURNED);
        env.backfill([(11, 1)]);
        assert_eq!(env.answer_all(|_| RETURNED), [], "the route is known to fail");
        assert_eq!((env.rows(State::Parked), env.snapshot().in_flight_events), (parked, 3 - parked));
        let is_settled = |notice: &Notice| matches!(notice, Notice::BadRoute { settled: true, .. });
        assert_eq!(env.notices.iter().any(is_settled), parked > 0);
    }
}

#[test]
fn the_message_of_an_extra_route_is_quarantined_at_once_too() {
    let mut env = TestEnv::new(|settings| settings.mapping.further = vec![copies()]);
    env.backfill([(1, 1)]);
    for _ in 0..2 {
        let window = env.windows().remove(0);
        let verdict = if &*window.messages[0].exchange == COPIES { RETURNED } else { Verdict::Confirmed };
        env.answer(&window, |_| verdict, WindowEnd::Complete);
    }
    env.windows();
    assert_eq!(env.rows(State::Parked), 1);
}

#[test]
fn a_route_is_tried_again_after_its_backoff() {
    let mut env = TestEnv::new(|_| {});
    env.backfill([(1, 1)]);
    env.answer_all(|_| RETURNED);
    env.advance(200 * MS);
    env.backfill([(6, 1)]);
    assert_eq!(env.answer_all(confirm).len(), 1);
}

#[test]
fn neither_a_backfill_nor_a_drain_spills() {
    for is_backfill in [true, false] {
        let mut env = TestEnv::with_spilling(1 << 30, |settings| settings.in_flight_events = 8);
        let events = (1..=8).map(|seq| (1, seq));
        if is_backfill {
            env.backfill(events);
        } else {
            env.commit_all(events);
            env.stream();
            env.relay.drain();
        }
        env.run_for(SECOND, nack);
        assert_eq!((env.rows(State::Waiting), env.snapshot().in_flight_events), (0, 8));
    }
}

#[test]
fn the_events_that_wait_for_a_probe_are_quarantined_with_it() {
    let mut env = TestEnv::new(|_| {});
    env.backfill([(1, 1)]);
    env.answer_all(|_| RETURNED);
    env.advance(200 * MS);
    env.backfill([(6, 1), (11, 1), (16, 1)]);
    assert_eq!((env.answer_all(|_| RETURNED).len(), env.rows(State::Parked)), (1, 4));
}

#[test]
fn an_event_on_a_route_that_is_given_up_is_quarantined_even_during_a_hold() {
    let mut env = TestEnv::new(|settings| (settings.attempts, settings.burst_events) = (1, 1));
    env.commit(1, 1);
    let window = env.windows().remove(0);
    env.answer(&window, |_| Verdict::Unanswered, WindowEnd::Overdue);
    env.backfill([(6, 1)]);
    assert_eq!((env.answer_all(confirm), env.rows(State::Parked)), (vec![], 2));
}
