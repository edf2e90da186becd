//! Naming the events that keep failing.

use std::time::Duration;

use postrider_relay::{Reason, Verdict};

use super::env::{RETURNED, TestEnv};
use crate::wal::{Event, event, route};

/// Runs round trips that are `step` apart.
fn run(env: &mut TestEnv, rounds: usize, step: Duration, verdict: Verdict) {
    for _ in 0..rounds {
        env.advance(step);
        env.answer_all(|event| if route(event) == 1 { verdict } else { Verdict::Confirmed });
    }
}

fn stuck(env: &TestEnv) -> Vec<(Event, Reason)> {
    let events = env.relay.stuck_events(env.now());
    events.iter().map(|stuck| (event(stuck.event.message_id.as_deref().unwrap()), stuck.reason)).collect()
}

#[test]
fn the_oldest_event_of_a_failing_route_is_named_until_it_leaves() {
    for (verdict, reason) in [(Verdict::Nacked, Reason::Nacked), (RETURNED, Reason::Unrouted)] {
        let mut env = TestEnv::new(|settings| (settings.attempts, settings.burst_events) = (5, 1000));
        let events = (0..20).map(|aggregate| Event { aggregate, seq: 1, poison: false });
        let oldest = events.clone().find(|event| route(*event) == 1).unwrap();
        events.for_each(|event| env.commit(event.aggregate, event.seq));
        run(&mut env, 1, Duration::ZERO, verdict);
        assert_eq!(stuck(&env), [(oldest, reason)]);
        let first = env.relay.stuck_events(env.now())[0].clone();
        assert!(first.event.failures == 1 && first.retry_at > Some(env.now), "{first:?}");

        // A returned event ends up in the quarantine, and a rejected one is retried for ever.
        run(&mut env, 20, Duration::from_secs(60), verdict);
        assert_eq!(stuck(&env).len(), usize::from(reason == Reason::Nacked));
        run(&mut env, 2, Duration::from_secs(60), Verdict::Confirmed);
        assert_eq!(stuck(&env), []);
    }
}

#[test]
fn a_spilled_event_is_named_until_it_is_delivered() {
    let mut env = TestEnv::with_spilling(1 << 30, |settings| settings.in_flight_events = 40);
    let is_rejected = |aggregate: &u32| route(Event { aggregate: *aggregate, seq: 1, poison: false }) == 1;
    let aggregate = (0..1000).find(is_rejected).unwrap();
    (1..=35).for_each(|seq| env.commit(aggregate, seq));
    for _ in 0..100 {
        run(&mut env, 1, Duration::from_millis(100), Verdict::Nacked);
        assert_eq!(stuck(&env).len(), 1);
    }
    assert_eq!(env.relay.waiting().spilled_events, 35);
    run(&mut env, 100, Duration::from_millis(100), Verdict::Confirmed);
    assert_eq!((env.relay.waiting().spilled_events, stuck(&env)), (0, vec![]));
}

#[test]
fn a_new_session_has_no_stuck_events() {
    let mut env = TestEnv::new(|_| {});
    env.commit(1, 1);
    env.answer_all(|_| Verdict::Nacked);
    assert_eq!(stuck(&env).len(), 1);
    env.relay.on_session_start(env.now());
    assert_eq!(stuck(&env), []);
}
