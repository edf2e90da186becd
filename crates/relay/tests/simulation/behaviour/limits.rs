//! The in-flight limits, the rate limit, and disconnecting when PostgreSQL shuts down.

use std::time::Duration;

use postrider_relay::{Broker, Frame, Lsn, NotReadyReason, Verdict};

use super::env::TestEnv;

#[test]
fn a_full_buffer_pauses_reading_and_reports_saturation() {
    let mut env = TestEnv::new(|settings| settings.in_flight_events = 3);
    for seq in 1..=3 {
        env.commit(1, seq);
    }
    assert!(!env.relay.accepting() && env.relay.is_at_in_flight_limit());
    assert_eq!(env.relay.snapshot(env.now()).trouble(Duration::MAX), None, "it has only just become full");
    env.advance(Duration::from_secs(2));
    assert_eq!(env.relay.snapshot(env.now()).trouble(Duration::MAX), Some(NotReadyReason::Saturated));
    assert_eq!(env.answer_all(|_| Verdict::Confirmed).len(), 3);
    assert!(env.relay.accepting());
}

#[test]
fn a_full_read_ahead_also_reports_saturation() {
    let mut env = TestEnv::new(|settings| (settings.lanes, settings.window_events) = (2, 4));
    let mut read = 0;
    while env.relay.accepting() {
        env.commit(read, 1);
        read += 1;
    }
    assert!((8..=32).contains(&read), "a few windows for each lane are read ahead, not {read} events");
    assert!(!env.relay.is_at_in_flight_limit());
    assert_eq!(env.relay.snapshot(env.now()).trouble(Duration::MAX), None);
    env.advance(Duration::from_secs(2));
    assert_eq!(env.relay.snapshot(env.now()).trouble(Duration::MAX), Some(NotReadyReason::Saturated));
    assert_eq!(env.answer_all(|_| Verdict::Confirmed).len(), read as usize);
    assert!(env.relay.accepting());
}

#[test]
fn one_event_may_exceed_the_byte_limit() {
    let mut env = TestEnv::new(|settings| settings.in_flight_bytes = 1);
    assert!(env.relay.accepting());
    env.commit(1, 1);
    assert!(!env.relay.accepting() && env.relay.is_at_in_flight_limit());
    env.answer_all(|_| Verdict::Confirmed);
    assert!(env.relay.accepting());
}

#[test]
fn the_rate_limit_is_enforced() {
    let mut env = TestEnv::new(|settings| settings.events_per_second = 100);
    for aggregate in 0..500 {
        env.commit(aggregate, 1);
    }
    let mut sent = 0;
    for _ in 0..1000 {
        env.advance(Duration::from_millis(1));
        sent += env.answer_all(|_| Verdict::Confirmed).len();
    }
    assert!((90..=120).contains(&sent), "{sent} in a second");
}

#[test]
fn outstanding_events_do_not_block_a_server_shutdown() {
    let mut env = TestEnv::new(|_| {});
    env.commit(1, 1);
    env.windows();
    for _ in 0..100 {
        let keepalive = Frame::Keepalive { wal_end: Lsn(1), reply_requested: true };
        env.relay.on_frame(env.now(), keepalive).unwrap();
    }
    env.windows();
    assert!(env.disconnected);
}

#[test]
fn reading_continues_during_an_outage_because_a_request_may_follow() {
    let mut env = TestEnv::new(|settings| (settings.lanes, settings.window_events) = (1, 1));
    env.relay.on_broker_state(env.now(), Broker::Down);
    (0..10).for_each(|aggregate| env.commit(aggregate, 1));
    assert!(env.relay.accepting());
}
