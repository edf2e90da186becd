//! A drain finishes a partly published transaction and starts no other.

use std::time::Duration;

use postrider_relay::{Broker, QuarantineScope, Verdict, WindowEnd};

use super::env::TestEnv;
use crate::wal::Event;

#[test]
fn a_drain_publishes_what_is_committed_and_not_the_open_transaction() {
    let mut env = TestEnv::new(|settings| settings.lanes = 1);
    env.commit(1, 1);
    let out = env.windows().remove(0);
    env.commit(2, 1);
    let rows = (1..=5).map(|seq| Some(Event { aggregate: 3, seq, poison: false })).collect();
    env.wal.commit(rows);
    for _ in 0..3 {
        let frame = env.walsender.next(&env.wal).unwrap();
        env.relay.on_frame(env.now(), frame).unwrap();
    }
    env.relay.drain();
    assert!(!env.relay.accepting() && !env.relay.drained());
    env.answer(&out, |_| Verdict::Confirmed, WindowEnd::Complete);
    let drained = env.answer_all(|_| Verdict::Confirmed);
    assert_eq!(drained.iter().map(|event| event.aggregate).collect::<Vec<_>>(), [2]);
    env.advance(Duration::from_millis(20));
    env.windows();
    assert!(env.relay.drained());
    assert_eq!(env.reported, Some(env.wal.transactions[1].end_lsn));
}

#[test]
fn a_drain_finishes_a_partly_published_transaction() {
    let mut env = TestEnv::new(|_| {});
    env.wal.commit((1..=5).map(|seq| Some(Event { aggregate: seq, seq: 1, poison: false })).collect());
    for _ in 0..4 {
        let frame = env.walsender.next(&env.wal).unwrap();
        env.relay.on_frame(env.now(), frame).unwrap();
    }
    let out = env.windows().remove(0);
    assert!(out.messages.len() < 5);
    env.commit_unread(9, 1);
    env.relay.drain();
    env.answer(&out, |_| Verdict::Confirmed, WindowEnd::Complete);
    assert!(env.relay.accepting() && !env.relay.drained());
    while env.relay.accepting() {
        let frame = env.walsender.next(&env.wal).unwrap();
        env.relay.on_frame(env.now(), frame).unwrap();
    }
    assert_eq!(out.messages.len() + env.answer_all(|_| Verdict::Confirmed).len(), 5);
    env.advance(Duration::from_millis(20));
    env.windows();
    assert!(env.relay.drained());
    assert_eq!(env.reported, Some(env.wal.transactions[0].end_lsn));
    assert_eq!(env.relay.snapshot(env.now()).unreported_events, 0);
}

#[test]
fn a_drain_ends_at_once_when_the_broker_is_down() {
    let mut env = TestEnv::new(|_| {});
    env.wal.commit((1..=5).map(|seq| Some(Event { aggregate: seq, seq: 1, poison: false })).collect());
    for _ in 0..4 {
        let frame = env.walsender.next(&env.wal).unwrap();
        env.relay.on_frame(env.now(), frame).unwrap();
    }
    assert_eq!(env.windows().len(), 1);
    env.relay.drain();
    env.relay.on_broker_state(env.now(), Broker::Down);
    assert!(!env.relay.accepting() && env.relay.drained());
}

#[test]
fn a_drain_waits_for_the_confirms_of_a_stalled_window() {
    let mut env = TestEnv::new(|_| {});
    env.commit(1, 1);
    let window = env.windows().remove(0);
    env.relay.drain();
    for (verdict, end, waiting) in
        [(Verdict::Unanswered, WindowEnd::Stalled, 1), (Verdict::Confirmed, WindowEnd::Complete, 0)]
    {
        env.answer(&window, |_| verdict, end);
        env.advance(Duration::from_secs(1));
        env.windows();
        let snapshot = env.relay.snapshot(env.now());
        assert_eq!(
            (snapshot.windows, snapshot.strays, env.relay.drained()),
            (waiting, waiting, waiting == 0)
        );
    }
}

#[test]
fn a_drain_waits_for_the_rate_limit_unless_the_relay_has_halted() {
    for halts in [false, true] {
        let mut env = TestEnv::new(|settings| {
            (settings.events_per_second, settings.scope) = (1, QuarantineScope::Halt);
        });
        env.commit(1, 1);
        env.answer_all(|_| Verdict::Confirmed);
        if halts {
            env.commit_unmappable(2, 1);
        }
        env.commit(3, 1);
        env.relay.drain();
        env.windows();
        assert_eq!(env.relay.drained(), halts);
    }
}

#[test]
fn a_drain_sends_the_events_of_a_closed_channel_again() {
    let mut env = TestEnv::new(|_| {});
    (1..=2).for_each(|aggregate| env.commit(aggregate, 1));
    let window = env.windows().remove(0);
    env.relay.drain();
    env.answer(&window, |_| Verdict::Unanswered, WindowEnd::ChannelClosed { code: 406, text: String::new() });
    assert!(!env.relay.drained());
    assert_eq!(env.answer_all(|_| Verdict::Confirmed).len(), 2);
}
