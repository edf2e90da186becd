//! Naming the aggregate that limits throughput.

use std::time::Duration;

use postrider_relay::{AggregateKey, Broker, Verdict, WindowEnd};

use super::env::{READY, TestEnv};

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
