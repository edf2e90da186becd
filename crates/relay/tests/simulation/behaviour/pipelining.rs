//! Several windows of one aggregate in flight.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use postrider_relay::{Broker, Verdict, Window, WindowEnd};

use super::env::{READY, TestEnv, events};
use crate::settings::copies;

fn pipelined(window_events: usize, events_per_key: usize, extra_lanes: usize) -> TestEnv {
    TestEnv::new(|settings| {
        settings.extra_lanes = extra_lanes;
        (settings.window_events, settings.events_per_key) = (window_events, events_per_key);
        settings.attempts = u32::MAX;
    })
}

#[test]
fn nothing_more_is_sent_behind_a_rejected_event() {
    let mut env = pipelined(2, 4, 0);
    (1..=10).for_each(|seq| env.commit(1, seq));
    let [first, second] = &env.windows()[..] else { panic!("expected two windows") };
    assert_eq!(second.predecessor, Some(first.id));
    env.answer(first, |_| Verdict::Nacked, WindowEnd::Complete);
    env.advance(Duration::from_secs(1));
    assert!(env.windows().is_empty());
    env.answer(second, |_| Verdict::Confirmed, WindowEnd::Complete);
    let rest: Vec<_> = env.answer_all(|_| Verdict::Confirmed).iter().map(|event| event.seq).collect();
    assert_eq!(rest, [1, 2, 5, 6, 7, 8, 9, 10]);
}

#[test]
fn a_message_is_not_blamed_for_closing_a_shared_channel() {
    let mut env = pipelined(1, 2, 0);
    (1..=2).for_each(|seq| env.commit(1, seq));
    for window in env.windows() {
        let end = WindowEnd::ChannelClosed { code: 406, text: String::new() };
        env.answer(&window, |_| Verdict::Unanswered, end);
    }
    assert_eq!(env.answer_all(|_| Verdict::Confirmed).len(), 2);
    assert!(env.table.rows.is_empty());
}

/// The broker serves its channels in random order, and channels and the connection fail at random.
#[test]
fn order_holds_unless_an_event_is_rejected() {
    const EVENTS: u32 = 60;
    let mut successors = 0;
    for seed in 0..300 {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut env = pipelined(random.usize(1..5), random.usize(1..20), random.usize(..10));
        (1..=EVENTS).for_each(|seq| (0..3).for_each(|aggregate| env.commit(aggregate, seq)));
        let mut channels: Vec<VecDeque<Window>> = Vec::new();
        let mut delivered = BTreeMap::new();
        while env.relay.snapshot(env.now()).in_flight_events > 0 {
            assert!(env.now < Duration::from_secs(3600), "seed {seed}: delivery has stopped");
            for window in env.windows() {
                if let Some(id) = window.predecessor {
                    let channel = channels.iter_mut().find(|channel| channel.back().unwrap().id == id);
                    channel.expect("the predecessor is the last on its channel").push_back(window);
                    successors += 1;
                } else {
                    channels.push([window].into());
                }
            }
            env.advance(Duration::from_millis(if channels.is_empty() { 1000 } else { 1 }));
            let Some(channel) = random.choice(&mut channels) else { continue };
            match random.u32(..40) {
                0 => {
                    channels.clear();
                    env.relay.on_broker_state(env.now(), Broker::Down);
                    env.relay.on_broker_state(env.now(), READY);
                }
                fault @ 1..=3 => {
                    let closed = WindowEnd::ChannelClosed { code: 404, text: String::new() };
                    let end = &[WindowEnd::Overdue, WindowEnd::Disconnected, closed][fault as usize - 1];
                    for window in channel.drain(..) {
                        env.answer(&window, |_| Verdict::Unanswered, end.clone());
                    }
                }
                _ => {
                    let window = channel.pop_front().unwrap();
                    for (aggregate, seq) in events(&window) {
                        assert_eq!(delivered.insert(aggregate, seq).unwrap_or(0) + 1, seq, "seed {seed}");
                    }
                    env.answer(&window, |_| Verdict::Confirmed, WindowEnd::Complete);
                }
            }
            channels.retain(|channel| !channel.is_empty());
        }
        assert_eq!(delivered.into_values().collect::<Vec<_>>(), [EVENTS; 3], "seed {seed}");
    }
    assert!(successors > 1000, "only {successors} windows were pipelined");
}

#[test]
fn a_window_gets_no_successor_if_that_could_change_the_order() {
    type Case = fn(&mut TestEnv);
    let cases: [(&str, Case); 3] = [
        ("an earlier event has come back", |env| {
            (1..=4).for_each(|seq| env.commit(1, seq));
            let first = env.windows().remove(0);
            env.answer(
                &first,
                |event| if event.seq == 1 { Verdict::Confirmed } else { Verdict::Unanswered },
                WindowEnd::Disconnected,
            );
        }),
        ("the window has several aggregates", |env| {
            (1..=2).for_each(|aggregate| env.commit(aggregate, 1));
            env.windows();
        }),
        ("the window has stalled", |env| {
            (1..=2).for_each(|seq| env.commit(1, seq));
            let first = env.windows().remove(0);
            env.answer(
                &first,
                |event| if event.seq == 1 { Verdict::Confirmed } else { Verdict::Unanswered },
                WindowEnd::Stalled,
            );
            // The later events have another route, which is not failing.
            env.wal.values = vec![("event_type", "other".to_owned())];
        }),
    ];
    for (name, case) in cases {
        let mut env = pipelined(2, 4, 0);
        case(&mut env);
        (5..=10).for_each(|seq| env.commit(1, seq));
        assert!(env.windows().is_empty(), "{name}");
    }
}

#[test]
fn pipelining_does_not_apply_with_extra_routes() {
    let mut env = TestEnv::new(|settings| {
        (settings.window_events, settings.events_per_key, settings.mapping.further) = (2, 4, vec![copies()]);
    });
    (1..=10).for_each(|seq| env.commit(1, seq));
    assert_eq!(env.windows().len(), 1);
}

#[test]
fn one_aggregate_leaves_half_of_the_lanes_to_the_others() {
    let mut env = pipelined(2, 100, 0);
    (1..=100).for_each(|seq| env.commit(1, seq));
    assert_eq!(env.windows().len(), 4);
}
