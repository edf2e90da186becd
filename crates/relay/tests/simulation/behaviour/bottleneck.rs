//! Naming the aggregate that limits throughput, and what fills the buffer.

use std::time::Duration;

use postrider_relay::{AggregateKey, Broker, QuarantineScope, Reason, Verdict, WindowEnd};

use super::env::{READY, RETURNED, TestEnv};

#[test]
fn a_long_queue_is_named_only_while_it_waits_for_its_own_confirms() {
    let mut env = TestEnv::new(|_| {});
    for seq in 1..=50 {
        env.commit(1, seq);
        env.commit(2, seq);
    }
    let window = env.windows().remove(0);
    assert_eq!(env.relay.limiting_aggregate(), None, "a short burst");
    (51..=300).for_each(|seq| env.commit(2, seq));
    assert_eq!(env.relay.limiting_aggregate(), Some((&AggregateKey::new("order", "2"), 299)));

    env.relay.on_broker_state(env.now(), Broker::Blocked);
    assert_eq!(env.relay.limiting_aggregate(), None, "the broker is the limit");
    env.relay.on_broker_state(env.now(), READY);
    env.answer(&window, |_| Verdict::Nacked, WindowEnd::Complete);
    env.advance(Duration::from_secs(1));
    assert_eq!(env.windows().len(), 1);
    assert_eq!(env.relay.limiting_aggregate(), None, "the event is being retried");
}

#[test]
fn no_aggregate_is_named_if_none_stands_out_or_all_lanes_are_full() {
    for (aggregates, events_each) in [(30, 200), (2000, 1)] {
        let mut env = TestEnv::new(|_| {});
        (1..=200).for_each(|seq| env.commit(0, seq));
        for aggregate in 1..=aggregates {
            (1..=events_each).for_each(|seq| env.commit(aggregate, seq));
        }
        env.windows();
        assert_eq!(env.relay.limiting_aggregate(), None, "{aggregates} aggregates");
    }
}

/// The id of the aggregate or the routing key that fills the buffer, why its events fail, and their number.
fn bottleneck(env: &TestEnv) -> Option<(&str, Option<Reason>, usize)> {
    let ((aggregate, message), reason, events) = env.relay.bottleneck()?;
    Some((aggregate.map_or_else(|| message.unwrap().routing_key(), |key| key.parts().1), reason, events))
}

#[test]
fn a_busy_aggregate_stands_out_if_its_queue_is_long_for_the_size_of_the_buffer() {
    for (limit, events, stands_out) in [
        (1600, 400, true),
        (400, 40, false),
        (16_000, 200, false),
        (10, 8, true),
        (10, 2, false),
        (2, 1, false),
    ] {
        let mut env =
            TestEnv::new(|settings| (settings.in_flight_events, settings.in_flight_bytes) = (limit, 1 << 30));
        (1..=events).for_each(|seq| env.commit(7, seq));
        env.windows();
        assert_eq!(
            bottleneck(&env),
            stands_out.then_some(("7", None, events as usize)),
            "{events} of {limit}"
        );
    }
}

#[test]
fn large_events_fill_the_buffer_unless_the_broker_or_the_rate_limit_is_the_cause() {
    for (events_per_second, broker, stands_out) in
        [(0, READY, true), (0, Broker::Blocked, false), (1, READY, false)]
    {
        let mut env = TestEnv::new(|settings| settings.events_per_second = events_per_second);
        env.wal.padding = 200 << 10;
        (1..=3).for_each(|seq| env.commit(7, seq));
        env.windows();
        env.relay.on_broker_state(env.now(), broker);
        assert_eq!(bottleneck(&env), stands_out.then_some(("7", None, 3)));
    }
}

#[test]
fn a_failing_route_is_named_with_its_reason_and_the_events_of_all_its_aggregates() {
    let text = String::new;
    for (verdict, end, reason) in [
        (Verdict::Nacked, WindowEnd::Complete, Reason::Nacked),
        (RETURNED, WindowEnd::Complete, Reason::Unrouted),
        (Verdict::Unanswered, WindowEnd::Overdue, Reason::Unconfirmed),
        (Verdict::Unanswered, WindowEnd::ChannelClosed { code: 404, text: text() }, Reason::ChannelClosed),
        (
            Verdict::Unanswered,
            WindowEnd::ConnectionClosed { code: 541, text: text() },
            Reason::ConnectionClosed,
        ),
    ] {
        let mut env = TestEnv::new(|settings| settings.in_flight_events = 64);
        env.commit_all([(1, 1), (1, 2), (6, 1), (6, 2), (6, 3)]);
        env.stream();
        for _ in 0..4 {
            for window in env.windows() {
                env.answer(&window, |_| verdict, end.clone());
            }
        }
        assert_eq!(bottleneck(&env), Some(("order.placed1", Some(reason), 5)));
        env.relay.on_broker_state(env.now(), Broker::Down);
        assert_eq!(bottleneck(&env), None, "the broker is the cause");
    }
}

#[test]
fn failing_events_are_named_if_they_are_many_unless_a_busy_aggregate_has_more() {
    let failing = |events| Some(("order.placed1", Some(Reason::Nacked), events));
    for (rejected, busy, expected) in
        [(1, 0, None), (16, 0, failing(16)), (20, 40, Some(("6", None, 40))), (50, 40, failing(50))]
    {
        let mut env = TestEnv::new(|settings| settings.in_flight_events = 64);
        (1..=rejected).for_each(|seq| env.commit(1, seq));
        env.answer_all(|_| Verdict::Nacked);
        // The first attempt of another aggregate of the route is not paced.
        (1..=busy).for_each(|seq| env.commit(6, seq));
        env.windows();
        assert_eq!(bottleneck(&env), expected, "{rejected} and {busy}");
    }
}

#[test]
fn the_event_that_halts_the_relay_is_always_named() {
    let mut env = TestEnv::new(|settings| settings.scope = QuarantineScope::Halt);
    env.commit_unmappable(7, 1);
    env.windows();
    assert_eq!(bottleneck(&env), Some(("7", Some(Reason::NullColumn), 1)));
}
