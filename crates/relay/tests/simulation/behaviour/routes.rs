//! A failing route delays only its own events.

use std::time::Duration;

use postrider_relay::{Notice, Reason, Unrouted, Verdict, WindowEnd};

use super::env::{TestEnv, events, unroutable};

#[test]
fn one_unroutable_event_holds_the_slot_and_nothing_else() {
    let mut env = TestEnv::new(|_| {});
    env.commit(0, 1);
    env.answer_all(|_| Verdict::Confirmed);
    let before = env.wal.transactions[0].end_lsn;
    env.commit(5001, 1);
    for aggregate in 1..=1000 {
        env.commit(aggregate * 5, 1);
    }
    for _ in 0..11 {
        env.answer_all(unroutable);
        env.advance(Duration::from_secs(36));
    }
    let snapshot = env.relay.snapshot(env.now());
    assert_eq!(snapshot.counters.published, 1001);
    assert_eq!((snapshot.in_flight_events, snapshot.bad_routes), (1, 1));
    assert_eq!(snapshot.unreported_events, 1000);
    let reported = env.reported.unwrap();
    assert!(before <= reported && reported < env.wal.transactions[1].commit_lsn, "{reported}");
    assert!(matches!(env.notices[..], [Notice::BadRoute { settled: false, .. }]), "{:?}", env.notices);

    assert_eq!(env.answer_all(unroutable).len(), 1, "the last attempt");
    env.advance(Duration::from_secs(1));
    env.answer_all(unroutable);
    assert_eq!(env.reported, env.wal.transactions.last().map(|last| last.end_lsn));
    let reported = &env.notices[1..];
    let quarantined = matches!(
        reported,
        [Notice::BadRoute { settled: true, .. }, Notice::Quarantined { reason: Reason::Unrouted, .. }]
    );
    assert!(quarantined, "{reported:?}");
}

/// Returns an event on route 1 until the route is given up.
fn give_up_route_1(env: &mut TestEnv) {
    env.commit(1, 1);
    for _ in 0..12 {
        env.answer_all(unroutable);
        env.advance(Duration::from_secs(36));
    }
    assert_eq!(env.table.rows.len(), 1);
}

#[test]
fn a_given_up_route_is_probed_periodically() {
    let mut env = TestEnv::new(|_| {});
    give_up_route_1(&mut env);
    env.commit(6, 1);
    assert_eq!(env.answer_all(unroutable).len(), 1, "the probe is due");
    assert_eq!(env.table.rows.len(), 2, "one attempt, because its route is given up");
    for aggregate in 2..12 {
        env.commit(1 + aggregate * 5, 1);
    }
    assert_eq!(env.answer_all(unroutable), [], "none is sent");
    assert_eq!(env.table.rows.len(), 12);
    env.advance(Duration::from_secs(40));
    env.commit(101, 1);
    env.commit(106, 1);
    assert_eq!(
        env.answer_all(|_| Verdict::Confirmed).len(),
        2,
        "the probe, and the event that waited for it"
    );
    assert_eq!(env.relay.snapshot(env.now()).bad_routes, 0);
}

#[test]
fn a_route_without_confirms_takes_one_lane_at_a_time() {
    let mut env = TestEnv::new(|_| {});
    env.commit(1, 1);
    let stalled = env.windows().remove(0);
    env.answer(&stalled, |_| Verdict::Unanswered, WindowEnd::Stalled);
    for aggregate in 1..50 {
        env.commit(1 + aggregate * 5, 1);
        env.commit(aggregate * 5, 1);
    }
    assert_eq!(env.answer_all(|_| Verdict::Confirmed).len(), 49, "those of the other route");
    env.answer(&stalled, |_| Verdict::Unanswered, WindowEnd::Overdue);
    assert!(env.windows().is_empty());
    env.advance(Duration::from_millis(130));
    let probe = env.windows();
    assert_eq!(probe.iter().map(events).collect::<Vec<_>>(), [[(1, 1)]], "the one that has waited");
    env.answer(&probe[0], |_| Verdict::Unanswered, WindowEnd::Stalled);
    assert!(env.windows().is_empty());
    env.answer(&probe[0], |_| Verdict::Confirmed, WindowEnd::Complete);
    assert_eq!(env.answer_all(|_| Verdict::Confirmed).len(), 49, "the waiting events");
    assert_eq!(env.relay.snapshot(env.now()).counters.retried[&Reason::Unconfirmed], 1);
}

#[test]
fn a_nack_does_not_count_as_an_attempt() {
    let mut env = TestEnv::new(|settings| settings.attempts = 3);
    env.commit(1, 1);
    for _ in 0..10 {
        env.answer_all(|_| Verdict::Nacked);
        env.advance(Duration::from_secs(36));
    }
    let reported =
        matches!(env.notices[..], [Notice::BadRoute { reason: Reason::Nacked, settled: false, .. }]);
    assert!(reported, "once: {:?}", env.notices);
    for _ in 0..2 {
        assert_eq!(env.answer_all(unroutable).len(), 1);
        assert_eq!(env.table.rows.len(), 0);
        env.advance(Duration::from_secs(36));
    }
    env.answer_all(unroutable);
    assert_eq!(env.table.rows.len(), 1, "the third attempt");
}

#[test]
fn accept_completes_unrouted_events_but_still_publishes_each() {
    let mut env = TestEnv::new(|settings| (settings.unrouted, settings.attempts) = (Unrouted::Accept, 2));
    env.commit(1, 1);
    env.answer_all(unroutable);
    env.advance(Duration::from_secs(1));
    env.answer_all(unroutable);
    for aggregate in 1..10 {
        env.commit(aggregate * 5 + 1, 1);
    }
    assert_eq!(env.answer_all(unroutable).len(), 9, "each goes out, in case a queue is bound by now");
    let snapshot = env.relay.snapshot(env.now());
    assert_eq!((snapshot.counters.unrouted, snapshot.in_flight_events), (10, 0));
    assert_eq!((snapshot.counters.published, env.table.rows.len()), (0, 0));
}

#[test]
fn drop_completes_an_unrouted_event_without_delaying_its_aggregate() {
    let mut env = TestEnv::new(|settings| settings.unrouted = Unrouted::Drop);
    env.commit(1, 1);
    env.commit(1, 2);
    assert_eq!(env.answer_all(unroutable).len(), 2, "each is sent once, and no time passes");
    let snapshot = env.relay.snapshot(env.now());
    assert_eq!((snapshot.counters.unrouted, snapshot.in_flight_events, env.table.rows.len()), (2, 0, 0));
    assert!(snapshot.counters.retried.is_empty());
    let logged = env.notices.iter().filter(|notice| matches!(notice, Notice::DroppedRoute { .. }));
    assert_eq!(logged.count(), 1, "the route is logged once");
}
