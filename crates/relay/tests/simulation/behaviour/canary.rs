//! A canary takes the same path as an event but has no effect on other events.

use std::time::Duration;

use bytes::Bytes;
use postrider_relay::{Frame, Lsn, Reason, Relay, Verdict, Window, WindowEnd};

use super::env::TestEnv;

const QUEUE: &str = "postrider.canary.mine";

fn env(attempts: u32) -> TestEnv {
    TestEnv::new(|settings| {
        settings.mapping.canary = Some(QUEUE.into());
        (settings.burst_events, settings.attempts) = (2, attempts);
    })
}

/// Commits a canary and returns the end of its transaction.
fn canary(env: &mut TestEnv, prefix: &str) -> Lsn {
    let (commit_lsn, end_lsn) = (Lsn(env.wal.end + 10), Lsn(env.wal.end + 20));
    env.wal.noise(20);
    let message = Frame::Message {
        transactional: true,
        prefix: Bytes::copy_from_slice(prefix.as_bytes()),
        content: Bytes::from_static(b"c-1"),
    };
    for frame in
        [Frame::Begin { commit_lsn, committed_us: 0 }, message, Frame::Commit { commit_lsn, end_lsn }]
    {
        env.relay.on_frame(env.now(), frame).unwrap();
    }
    end_lsn
}

fn answer(env: &mut TestEnv, window: &Window, verdict: Verdict, end: WindowEnd) {
    let verdicts = vec![verdict; window.messages.len()];
    let answer = postrider_relay::PublishResult { window: window.id, verdicts, end, took: Duration::ZERO };
    env.relay.on_publish_result(env.now(), &answer);
}

fn outstanding(relay: &Relay, env: &TestEnv) -> usize {
    relay.snapshot(env.now()).in_flight_events
}

#[test]
fn a_canary_goes_to_its_queue_and_the_slot_does_not_wait_for_it() {
    let mut env = env(1);
    let end = canary(&mut env, QUEUE);
    let windows = env.windows();
    let [window] = &windows[..] else { panic!("{windows:?}") };
    let [message] = &window.messages[..] else { panic!("{window:?}") };
    assert_eq!((&*message.exchange, message.routing_key(), message.message_id()), ("", QUEUE, "c-1"));
    env.advance(Duration::from_secs(2));
    env.windows();
    assert_eq!(env.reported, Some(end), "the canary is still in flight");
    answer(&mut env, window, Verdict::Confirmed, WindowEnd::Complete);
    let snapshot = env.relay.snapshot(env.now());
    assert_eq!((snapshot.in_flight_events, snapshot.counters.published), (0, 0));
}

#[test]
fn a_failed_canary_is_dropped_without_side_effects() {
    let closed = WindowEnd::ChannelClosed { code: 403, text: "ACCESS_REFUSED".to_owned() };
    for (verdict, end) in [
        (Verdict::Returned { code: 312 }, WindowEnd::Complete),
        (Verdict::Nacked, WindowEnd::Complete),
        (Verdict::Unanswered, WindowEnd::Overdue),
        (Verdict::Unanswered, closed),
        (Verdict::Unanswered, WindowEnd::Disconnected),
    ] {
        let mut env = env(1);
        for _ in 0..5 {
            canary(&mut env, QUEUE);
            for window in env.windows() {
                answer(&mut env, &window, verdict, end.clone());
            }
            env.advance(Duration::from_secs(60));
            assert!(env.windows().is_empty(), "{verdict:?} {end:?}: the canary was retried");
        }
        assert_eq!(outstanding(&env.relay, &env), 0);
        let snapshot = env.relay.snapshot(env.now());
        assert_eq!((snapshot.quarantine_events, snapshot.bad_routes, snapshot.held_events), (0, 0, 0));
        assert!(snapshot.counters.quarantined.is_empty() && snapshot.counters.retried.is_empty());
        env.commit(1, 1);
        assert_eq!(env.answer_all(|_| Verdict::Confirmed).len(), 1, "events flow");
    }
}

#[test]
fn a_delivered_canary_does_not_reset_the_failure_count() {
    let mut env = env(1);
    for aggregate in 0..4 {
        env.commit(aggregate, 1);
        env.answer_all(|_| Verdict::Returned { code: 312 });
        canary(&mut env, QUEUE);
        for window in env.windows() {
            let canaries = window.messages.iter().all(|message| message.exchange.is_empty());
            let verdict = if canaries { Verdict::Confirmed } else { Verdict::Returned { code: 312 } };
            answer(&mut env, &window, verdict, WindowEnd::Complete);
        }
    }
    let snapshot = env.relay.snapshot(env.now());
    assert_eq!(snapshot.counters.quarantined.get(&Reason::Unrouted), Some(&2), "the hold starts after two");
    assert!(snapshot.hold.is_some() && snapshot.held_events > 0, "{snapshot:?}");
}

#[test]
fn another_relays_canary_is_ignored() {
    let mut env = env(1);
    canary(&mut env, "postrider.canary.other");
    assert!(env.windows().is_empty());
    assert_eq!(env.relay.snapshot(env.now()).counters.ignored.get("message"), Some(&1));
}
