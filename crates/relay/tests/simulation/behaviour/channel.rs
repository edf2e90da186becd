//! Lanes, and events that make the broker close a channel or the connection.

use std::time::Duration;

use postrider_relay::{Broker, Notice, Reason, Verdict, Window, WindowEnd};

use super::env::{READY, TestEnv, events};
use crate::wal::{ELSEWHERE, Event};

#[test]
fn the_first_event_to_an_exchange_is_sent_alone() {
    let mut env = TestEnv::new(|_| {});
    for aggregate in (0..30).chain(ELSEWHERE..ELSEWHERE + 10) {
        env.commit(aggregate, 1);
    }
    let windows = env.windows();
    let elsewhere = |window: &Window| window.messages.iter().any(|message| &*message.exchange == "elsewhere");
    let (first, others): (Vec<_>, Vec<_>) = windows.into_iter().partition(elsewhere);
    assert_eq!(first.iter().map(events).collect::<Vec<_>>(), [[(ELSEWHERE, 1)]]);
    assert_eq!(others.iter().map(|window| window.messages.len()).sum::<usize>(), 30, "the others flow");
    let closed = WindowEnd::ChannelClosed { code: 406, text: "too large".to_owned() };
    env.answer(&first[0], |_| Verdict::Unanswered, closed);
    let second = env.windows();
    assert_eq!(
        second.iter().map(events).collect::<Vec<_>>(),
        [[(ELSEWHERE + 1, 1)]],
        "the next event probes"
    );
    env.answer(&second[0], |_| Verdict::Confirmed, WindowEnd::Complete);
    let rest = env.windows();
    assert_eq!(
        rest.iter().map(|window| window.messages.len()).collect::<Vec<_>>(),
        [8],
        "the exchange is verified"
    );
    env.relay.on_broker_state(env.now(), Broker::Down);
    env.relay.on_broker_state(env.now(), READY);
    let again = env.windows();
    let alone = again.iter().filter(|window| elsewhere(window)).map(|window| window.messages.len());
    assert_eq!(alone.collect::<Vec<_>>(), [1], "a new connection probes again");
}

#[test]
fn the_event_that_closes_the_channel_is_isolated() {
    let mut env = TestEnv::new(|_| {});
    for aggregate in 1..=20 {
        env.commit(aggregate, 1);
        env.commit(aggregate, 2);
    }
    let closed = WindowEnd::ChannelClosed { code: 406, text: "too large".to_owned() };
    let mut published = Vec::new();
    for _ in 0..100 {
        for window in env.windows() {
            if events(&window).contains(&(7, 1)) {
                env.answer(&window, |_| Verdict::Unanswered, closed.clone());
            } else {
                published.extend(events(&window));
                env.answer(&window, |_| Verdict::Confirmed, WindowEnd::Complete);
            }
        }
    }
    assert_eq!(published.len(), 38, "everything but aggregate 7: {published:?}");
    let [Notice::Quarantined { position, reason: Reason::ChannelClosed, followers: 1, .. }] =
        &env.notices[..]
    else {
        panic!("{:?}", env.notices)
    };
    let culprit = env.wal.transactions.iter().find(|transaction| {
        transaction.rows.iter().flatten().any(|event| (event.aggregate, event.seq) == (7, 1))
    });
    assert_eq!(position.commit_lsn, culprit.unwrap().commit_lsn);
}

#[test]
fn only_the_event_that_closes_connections_is_quarantined() {
    let mut env = TestEnv::new(|_| {});
    for aggregate in 1..=20 {
        env.commit(aggregate, 1);
    }
    let mut published = Vec::new();
    for _ in 0..40 {
        let windows = env.windows();
        let killer = windows.iter().find(|window| events(window).contains(&(7, 1)));
        for window in &windows {
            if killer.is_some() {
                // The broker does not say which message caused it.
                let end = WindowEnd::ConnectionClosed { code: 501, text: "frame".to_owned() };
                env.answer(window, |_| Verdict::Unanswered, end);
            } else {
                published.extend(events(window));
                env.answer(window, |_| Verdict::Confirmed, WindowEnd::Complete);
            }
        }
        if killer.is_some() {
            env.relay.on_broker_state(env.now(), Broker::Down);
            env.relay.on_broker_state(env.now(), READY);
        }
    }
    assert_eq!(published.len(), 19, "{published:?}");
    assert_eq!(env.relay.snapshot(env.now()).counters.quarantined[&Reason::ConnectionClosed], 1);
}

/// Simulates an hour of a broker that closes the connection with 541 whenever a window contains an aggregate
/// for which `crashes` is true. Each reconnect takes 10 s. Returns the number of confirmed events.
fn run_crashing_broker(env: &mut TestEnv, crashes: impl Fn(u32) -> bool) -> usize {
    let mut confirmed = 0;
    for _ in 0..360 {
        let windows = env.windows();
        if windows.iter().flat_map(events).any(|(aggregate, _)| crashes(aggregate)) {
            for window in &windows {
                let end = WindowEnd::ConnectionClosed { code: 541, text: "INTERNAL_ERROR".to_owned() };
                env.answer(window, |_| Verdict::Unanswered, end);
            }
            env.relay.on_broker_state(env.now(), Broker::Down);
            env.relay.on_broker_state(env.now(), READY);
        } else {
            for window in &windows {
                confirmed += window.messages.len();
                env.answer(window, |_| Verdict::Confirmed, WindowEnd::Complete);
            }
        }
        env.advance(Duration::from_secs(10));
    }
    confirmed
}

#[test]
fn internal_errors_are_blamed_on_events_only_once_others_are_confirmed() {
    let mut env = TestEnv::new(|settings| settings.burst_events = 0);
    for aggregate in 1..=10 {
        env.commit(aggregate, 1);
    }
    assert_eq!(run_crashing_broker(&mut env, |aggregate| aggregate <= 10), 0);
    assert_eq!(env.relay.snapshot(env.now()).quarantine_events, 0);
    // A suspect is always due, and must not keep the new event from being sent.
    env.commit(11, 1);
    assert_eq!(run_crashing_broker(&mut env, |aggregate| aggregate <= 10), 1);
    assert_eq!(env.relay.snapshot(env.now()).counters.quarantined[&Reason::ConnectionClosed], 10);
}

#[test]
fn a_missing_or_forbidden_exchange_uses_all_attempts_and_is_never_accepted_as_unrouted() {
    for code in [403, 404] {
        let mut env = TestEnv::new(|settings| {
            (settings.attempts, settings.unrouted) = (4, postrider_relay::Unrouted::Accept);
        });
        env.commit(ELSEWHERE, 1);
        for _ in 0..4 {
            let windows = env.windows();
            assert_eq!(windows.iter().map(events).collect::<Vec<_>>(), [[(ELSEWHERE, 1)]]);
            env.answer(
                &windows[0],
                |_| Verdict::Unanswered,
                WindowEnd::ChannelClosed { code, text: String::new() },
            );
            assert!(env.windows().is_empty(), "the next attempt waits for its backoff");
            env.advance(Duration::from_secs(60));
        }
        assert_eq!(env.relay.snapshot(env.now()).counters.quarantined[&Reason::ChannelClosed], 1);
    }
}

#[test]
fn a_lane_is_free_again_when_its_window_stalls() {
    let mut env = TestEnv::new(|settings| settings.lanes = 1);
    env.commit(1, 1);
    env.commit(2, 1);
    let stalled = env.windows().remove(0);
    env.commit(3, 1);
    assert!(env.windows().is_empty(), "one lane, one window");
    let half = |event: Event| if event.aggregate == 2 { Verdict::Confirmed } else { Verdict::Unanswered };
    env.answer(&stalled, half, WindowEnd::Stalled);
    let next = env.windows();
    assert_eq!(next.iter().map(events).collect::<Vec<_>>(), [[(3, 1)]]);
    env.answer(&next[0], |_| Verdict::Confirmed, WindowEnd::Complete);
    env.answer(&stalled, |_| Verdict::Confirmed, WindowEnd::Complete);
    env.advance(Duration::from_secs(1));
    env.windows();
    assert_eq!(env.reported, env.wal.transactions.last().map(|last| last.end_lsn));
}

#[test]
fn an_exchange_stays_verified_when_another_one_is_probed() {
    let mut env = TestEnv::new(|_| {});
    for (seq, exchange, together) in [(1, "first", 1), (2, "second", 1), (3, "first", 2)] {
        env.wal.values = vec![("exchange", exchange.to_owned())];
        (1..=2).for_each(|aggregate| env.commit(aggregate, seq));
        let window = env.windows().remove(0);
        assert_eq!(window.messages.len(), together, "{exchange}");
        env.answer(&window, |_| Verdict::Confirmed, WindowEnd::Complete);
        env.answer_all(|_| Verdict::Confirmed);
    }
}
