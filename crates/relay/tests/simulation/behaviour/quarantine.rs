//! Quarantining, retrying and pruning events.

use std::time::Duration;

use postrider_relay::{Broker, BrokerLimits, Lsn, NotReadyReason, Notice, Reason, Verdict, WindowEnd};

use super::env::{TestEnv, events};
use crate::wal::Event;

#[test]
fn reading_waits_for_the_quarantine_index() {
    let mut env = TestEnv::new(|_| ());
    env.relay.on_session_start(env.now());
    let trouble = |env: &TestEnv| env.relay.snapshot(env.now()).trouble(Duration::MAX);
    assert!(!env.relay.accepting());
    assert_eq!(trouble(&env), Some(NotReadyReason::Quarantine));
    env.windows();
    assert!(env.relay.accepting());
    assert_eq!(trouble(&env), None);
}

#[test]
fn followers_are_parked_and_retried_in_order() {
    let mut env = TestEnv::new(|_| {});
    env.commit(7, 1);
    env.wal.commit(vec![Some(Event { aggregate: 7, seq: 2, poison: true })]);
    env.commit(7, 3);
    env.commit(8, 1);
    let sent = env.answer_all(|_| Verdict::Confirmed);
    assert_eq!(sent.len(), 2, "{sent:?}");
    env.commit(7, 4);
    assert_eq!(env.answer_all(|_| Verdict::Confirmed), []);
    let parked = |env: &TestEnv| -> Vec<u32> {
        env.table.rows.values().filter(|row| row.is_undelivered()).map(|row| row.event.seq).collect()
    };
    assert_eq!(parked(&env), [2, 3, 4]);
    let positions: Vec<_> = env.table.rows.keys().copied().collect();
    env.request("retry", &positions);
    assert_eq!(env.answer_all(|_| Verdict::Confirmed), [], "2 cannot be sent as it is");
    assert!(env.notices.iter().any(|notice| matches!(notice, Notice::PutBack { .. })));
    env.request("discard", &positions[..1]);
    env.request("retry", &positions[1..2]);
    let released = env.windows();
    assert_eq!(released.iter().map(events).collect::<Vec<_>>(), [[(7, 3)]]);
    env.commit(7, 5);
    assert!(env.windows().is_empty(), "5 goes to the table while 3 and 4 are being retried");
    env.answer(&released[0], |_| Verdict::Confirmed, WindowEnd::Complete);
    let sent: Vec<_> = env.answer_all(|_| Verdict::Confirmed).iter().map(|event| event.seq).collect();
    assert_eq!((sent, parked(&env)), (vec![4, 5], vec![]));
    env.commit(7, 6);
    assert_eq!(env.answer_all(|_| Verdict::Confirmed).len(), 1);
    assert_eq!(env.table.rows.len(), 4, "6 was published directly");
}

#[test]
fn finished_rows_are_pruned_only_with_a_retention_period() {
    for retention in [None, Some(Duration::from_secs(60))] {
        let mut env = TestEnv::new(|settings| settings.retention = retention);
        for aggregate in 1..=7 {
            env.wal.commit(vec![Some(Event { aggregate, seq: 1, poison: true })]);
        }
        env.stream();
        env.answer_all(|_| Verdict::Confirmed);
        let positions: Vec<_> = env.table.rows.keys().copied().collect();
        env.request("discard", &positions[1..]);
        env.answer_all(|_| Verdict::Confirmed);
        // A server crash could still move the slot back before these rows.
        env.advance(Duration::from_secs(3600));
        env.windows();
        assert!(env.table.rows.values().all(|row| !row.deleted));
        env.persisted = Lsn(env.wal.end);
        env.advance(Duration::from_secs(3600));
        env.windows();
        let deleted = env.table.rows.values().filter(|row| row.deleted).count();
        assert_eq!(deleted, if retention.is_some() { 6 } else { 0 });
    }
}

#[test]
fn a_follower_with_its_own_failure_is_logged() {
    let mut env = TestEnv::new(|_| {});
    // Event 2 is queued behind event 1. Event 4 arrives when the aggregate is already parked.
    for seq in 1..=2 {
        env.wal.commit(vec![Some(Event { aggregate: 7, seq, poison: true })]);
    }
    env.commit(7, 3);
    env.answer_all(|_| Verdict::Confirmed);
    env.wal.commit(vec![Some(Event { aggregate: 7, seq: 4, poison: true })]);
    env.commit(7, 5);
    env.answer_all(|_| Verdict::Confirmed);
    let named = env.notices.iter().map(|notice| match notice {
        Notice::Quarantined { position, reason: Reason::NullColumn, .. } => {
            env.table.rows[position].event.seq
        }
        other => panic!("{other:?}"),
    });
    let mut named: Vec<_> = named.collect();
    named.sort_unstable();
    assert_eq!(named, [1, 2, 4]);
    assert_eq!(env.table.rows.len(), 5);
}

#[test]
fn headers_above_frame_max_are_never_published() {
    let mut env = TestEnv::new(|_| {});
    env.relay.on_broker_state(env.now(), Broker::Ready(BrokerLimits { frame_max: 50 }));
    env.commit(1, 1);
    assert!(env.windows().is_empty());
    assert!(matches!(env.notices[..], [Notice::Quarantined { reason: Reason::HeaderTooLarge, .. }]));
}
