//! Holds, caused by a burst of failures or by `quarantine.scope = "halt"`.

use std::time::Duration;

use postrider_relay::{HoldCause, NotReadyReason, QuarantineScope, Reason, Verdict, WindowEnd};

use super::env::{RETURNED, TestEnv, unroutable};
use crate::wal::{Event, route};

#[test]
fn a_burst_of_undeliverable_events_is_held_until_one_is_delivered() {
    let mut env = TestEnv::new(|settings| (settings.burst_events, settings.attempts) = (5, 1));
    for aggregate in 0..20 {
        env.commit(aggregate * 5 + 1, 1);
        env.answer_all(unroutable);
    }
    let snapshot = env.relay.snapshot(env.now());
    assert_eq!((env.table.rows.len(), snapshot.in_flight_events), (5, 15));
    assert_eq!(snapshot.trouble(Duration::MAX), Some(NotReadyReason::Held));
    assert_eq!(snapshot.hold, Some(HoldCause::Burst));
    assert!(env.relay.accepting(), "reading continues");
    env.advance(Duration::from_secs(40));
    assert_eq!(env.answer_all(unroutable).len(), 1, "one is tried");
    assert_eq!(env.table.rows.len(), 5, "and not stored");
    env.advance(Duration::from_secs(40));
    assert_eq!(env.answer_all(|_| Verdict::Confirmed).len(), 15, "the first success resumes");
    let snapshot = env.relay.snapshot(env.now());
    assert_eq!((snapshot.hold, snapshot.in_flight_events, snapshot.trouble(Duration::MAX)), (None, 0, None));
}

#[test]
fn every_route_is_probed_when_a_hold_ends() {
    let mut env = TestEnv::new(|settings| (settings.burst_events, settings.attempts) = (5, 1));
    for aggregate in 0..40 {
        env.commit(aggregate, 1);
        env.answer_all(|_| RETURNED);
    }
    assert_eq!(env.table.rows.len(), 5);
    env.advance(Duration::from_secs(40));
    env.answer_all(|_| Verdict::Confirmed);
    let snapshot = env.relay.snapshot(env.now());
    assert_eq!((env.table.rows.len(), snapshot.counters.published), (5, 35), "all routes recovered");
    assert_eq!((snapshot.hold, snapshot.bad_routes), (None, 0));
}

#[test]
fn a_probe_that_was_sent_before_the_hold_ended_quarantines_nothing() {
    // The binding is restored between two probes, whose results arrive in the opposite order.
    for (is_fixed, rows) in [(true, 5), (false, 10)] {
        let mut env = TestEnv::new(|settings| (settings.burst_events, settings.attempts) = (5, 1));
        for aggregate in 0..12 {
            env.commit(aggregate * 5, 1);
            env.commit(aggregate * 5 + 1, 1);
            env.answer_all(|_| RETURNED);
        }
        env.advance(Duration::from_secs(40));
        let [earlier, later] = &env.windows()[..] else { panic!("one probe for each route") };
        env.answer(later, |_| Verdict::Confirmed, WindowEnd::Complete);
        env.answer_all(|_| Verdict::Confirmed);
        env.answer(earlier, |_| RETURNED, WindowEnd::Complete);
        env.answer_all(|_| if is_fixed { Verdict::Confirmed } else { RETURNED });
        assert_eq!(env.table.rows.len(), rows, "a new probe decides");
        assert_eq!(env.relay.snapshot(env.now()).in_flight_events == 0, is_fixed);
    }
}

#[test]
fn routes_are_probed_throughout_a_hold() {
    let mut env = TestEnv::new(|settings| (settings.burst_events, settings.attempts) = (5, 1));
    for aggregate in 0..60 {
        env.commit(aggregate, 1);
        env.commit(aggregate, 2);
        env.answer_all(|_| RETURNED);
    }
    for round in 0..20 {
        env.advance(Duration::from_secs(40));
        let probes: Vec<_> = env.answer_all(|_| RETURNED).into_iter().map(route).collect();
        assert_eq!(probes.len(), 5, "one for each route in round {round}: {probes:?}");
    }
    env.advance(Duration::from_secs(40));
    assert_eq!(env.answer_all(|_| Verdict::Confirmed).len(), 110);
}

#[test]
fn a_success_resets_the_burst_count() {
    let mut env = TestEnv::new(|settings| (settings.burst_events, settings.attempts) = (5, 1));
    for aggregate in 0..20 {
        env.commit(aggregate * 5 + 1, 1);
        env.commit(aggregate * 5, 1);
        env.answer_all(unroutable);
    }
    assert_eq!(env.table.rows.len(), 20);
}

#[test]
fn halt_stores_nothing_and_resumes_after_a_delivery() {
    let mut env = TestEnv::new(|settings| (settings.scope, settings.attempts) = (QuarantineScope::Halt, 1));
    env.commit(1, 1);
    env.answer_all(unroutable);
    for aggregate in 0..20 {
        env.commit(aggregate * 5, 1);
    }
    assert_eq!(env.answer_all(unroutable), [], "no new event is published");
    let snapshot = env.relay.snapshot(env.now());
    assert_eq!((snapshot.hold, env.table.rows.len()), (Some(HoldCause::Halt), 0));
    env.advance(Duration::from_secs(40));
    assert_eq!(env.answer_all(|_| Verdict::Confirmed).len(), 21);
    assert_eq!(env.relay.snapshot(env.now()).hold, None);
}

#[test]
fn an_unmappable_event_is_quarantined_when_the_hold_ends() {
    let mut env = TestEnv::new(|settings| settings.burst_events = 1);
    env.wal.commit((1..=2).map(|aggregate| Some(Event { aggregate, seq: 1, poison: true })).collect());
    env.stream();
    env.windows();
    assert_eq!((env.table.rows.len(), env.relay.snapshot(env.now()).held_events), (1, 1));
    env.commit(3, 1);
    env.answer_all(|_| Verdict::Confirmed);
    assert_eq!((env.table.rows.len(), env.relay.snapshot(env.now()).held_events), (2, 0));
    assert!(env.table.rows.values().all(|row| row.message.row.is_some()), "the outbox row is stored");
}

#[test]
fn a_held_event_backs_off_and_stops_counting_once_it_is_quarantined() {
    let mut env =
        TestEnv::new(|settings| (settings.scope, settings.burst_events) = (QuarantineScope::Event, 1));
    let close_channel = |env: &mut TestEnv| {
        let window = env.windows().remove(0);
        env.answer(
            &window,
            |_| Verdict::Unanswered,
            WindowEnd::ChannelClosed { code: 406, text: String::new() },
        );
        assert!(env.windows().is_empty());
        (env.table.rows.len(), env.relay.snapshot(env.now()).held_events)
    };
    env.commit(1, 1);
    assert_eq!(close_channel(&mut env), (1, 0));
    env.commit(2, 1);
    assert_eq!(close_channel(&mut env), (1, 1));
    env.commit(3, 1);
    env.answer_all(|_| Verdict::Confirmed);
    env.advance(Duration::from_secs(40));
    assert_eq!(close_channel(&mut env), (2, 0));
    assert_eq!(env.relay.snapshot(env.now()).counters.held[&Reason::ChannelClosed], 1);
}
