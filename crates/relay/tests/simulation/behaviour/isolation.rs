//! Probes and suspects are kept apart from other events, and an event is blamed only if it was alone.

use std::time::Duration;

use postrider_relay::{Broker, BrokerLimits, Verdict, Window, WindowEnd};

use super::env::{READY, RETURNED, TestEnv, events};
use crate::wal::{ELSEWHERE, ROUTES};

const FRAME_ERROR: u16 = 501;
const INTERNAL_ERROR: u16 = 541;
/// Longer than any backoff.
const MINUTE: Duration = Duration::from_secs(60);

/// Expects exactly one window, with the first event of `aggregate` and nothing else.
#[track_caller]
fn expect_alone(env: &mut TestEnv, aggregate: u32) -> Window {
    let mut windows = env.windows();
    assert_eq!(windows.iter().map(events).collect::<Vec<_>>(), [[(aggregate, 1)]]);
    windows.remove(0)
}

fn reconnect(env: &mut TestEnv) {
    env.relay.on_broker_state(env.now(), Broker::Down);
    env.relay.on_broker_state(env.now(), READY);
}

/// Lets the event of aggregate 1 close the connection.
#[track_caller]
fn close_connection(env: &mut TestEnv, code: u16) {
    let window = expect_alone(env, 1);
    env.answer(&window, |_| Verdict::Unanswered, WindowEnd::ConnectionClosed { code, text: String::new() });
    reconnect(env);
}

/// Makes aggregate 1 a suspect. It is not blamed yet, because it did not have the connection reserved.
fn with_suspect(code: u16) -> TestEnv {
    let mut env = TestEnv::new(|_| {});
    env.commit(1, 1);
    close_connection(&mut env, code);
    close_connection(&mut env, code);
    env
}

#[test]
fn nothing_is_sent_while_a_suspect_is_in_flight() {
    let mut env = with_suspect(FRAME_ERROR);
    let suspect = expect_alone(&mut env, 1);
    env.commit(2, 1);
    assert!(env.windows().is_empty());
    env.answer(&suspect, |_| Verdict::Confirmed, WindowEnd::Complete);
    expect_alone(&mut env, 2);
    assert!(env.table.rows.is_empty());
}

#[test]
fn a_suspect_waits_for_other_lanes_and_is_quarantined_after_five_internal_errors() {
    let mut env = with_suspect(INTERNAL_ERROR);
    close_connection(&mut env, INTERNAL_ERROR);
    assert!(env.windows().is_empty(), "the suspect backs off");
    env.commit(2, 1);
    let other = expect_alone(&mut env, 2);
    env.advance(MINUTE);
    assert!(env.windows().is_empty(), "another window is in flight");
    env.answer(&other, |_| Verdict::Confirmed, WindowEnd::Complete);
    for _ in 0..5 {
        close_connection(&mut env, INTERNAL_ERROR);
        assert!(env.windows().is_empty(), "the suspect backs off");
        env.advance(MINUTE);
    }
    assert_eq!(env.table.rows.len(), 1);
}

#[test]
fn a_confirm_from_a_lost_connection_completes_nothing() {
    let mut env = TestEnv::new(|_| {});
    env.commit(1, 1);
    let lost = expect_alone(&mut env, 1);
    reconnect(&mut env);
    env.answer(&lost, |_| Verdict::Confirmed, WindowEnd::Complete);
    assert_eq!(env.relay.snapshot(env.now()).counters.dead_answers, 1);
    expect_alone(&mut env, 1);
}

#[test]
fn any_result_on_an_open_channel_verifies_the_exchange() {
    for (verdict, end) in [
        (Verdict::Nacked, WindowEnd::Complete),
        (RETURNED, WindowEnd::Complete),
        (Verdict::Unanswered, WindowEnd::Stalled),
    ] {
        let mut env = TestEnv::new(|_| {});
        (0..3).for_each(|offset| env.commit(ELSEWHERE + offset, 1));
        let probe = expect_alone(&mut env, ELSEWHERE);
        env.answer(&probe, |_| verdict, end);
        assert_eq!(env.windows().iter().flat_map(events).count(), 2, "{verdict:?}");
    }
}

#[test]
fn failing_routes_are_probed_in_separate_windows() {
    let mut env = TestEnv::new(|_| {});
    env.commit(1, 1);
    env.commit(2, 1);
    env.answer_all(|_| RETURNED);
    env.advance(MINUTE);
    assert_eq!(env.windows().iter().map(|window| window.messages.len()).collect::<Vec<_>>(), [1, 1]);
}

#[test]
fn retries_leave_half_of_the_lanes_to_new_events() {
    let mut env = TestEnv::new(|settings| (settings.lanes, settings.window_events) = (6, 1));
    (0..ROUTES).for_each(|aggregate| env.commit(aggregate, 1));
    env.answer_all(|_| Verdict::Nacked);
    env.advance(MINUTE);
    assert_eq!(env.windows().len(), 3);
    (10..15).for_each(|aggregate| env.commit(aggregate, 1));
    assert_eq!(env.windows().iter().flat_map(events).collect::<Vec<_>>(), [(10, 1), (11, 1), (12, 1)]);
}

#[test]
fn retries_and_new_events_take_turns_on_one_lane() {
    let mut env = TestEnv::new(|settings| (settings.lanes, settings.window_events) = (1, 1));
    (0..2).for_each(|aggregate| env.commit(aggregate, 1));
    env.answer_all(|_| Verdict::Nacked);
    env.advance(MINUTE);
    (2..4).for_each(|aggregate| env.commit(aggregate, 1));
    let sent = env.answer_all(|_| Verdict::Confirmed);
    assert_eq!(sent.iter().map(|event| event.aggregate < 2).collect::<Vec<_>>(), [true, false, true, false]);
}

#[test]
fn nacks_are_logged_from_the_third_on() {
    let mut env = TestEnv::new(|_| {});
    env.commit(1, 1);
    for notices in [0, 0, 1] {
        env.answer_all(|_| Verdict::Nacked);
        assert_eq!(env.notices.len(), notices);
        env.advance(MINUTE);
    }
}

#[test]
fn headers_may_fill_the_frame_exactly() {
    let mut env = TestEnv::new(|_| {});
    env.commit(1, 1);
    let size = u32::try_from(expect_alone(&mut env, 1).messages[0].header_frame_bytes()).unwrap();
    for (frame_max, sent, quarantined) in [(size, 1, 0), (size - 1, 0, 1)] {
        env.relay.on_broker_state(env.now(), Broker::Down);
        env.relay.on_broker_state(env.now(), Broker::Ready(BrokerLimits { frame_max }));
        assert_eq!((env.windows().len(), env.table.rows.len()), (sent, quarantined));
    }
}

#[test]
fn a_trace_header_is_left_out_if_the_message_fits_only_without_it() {
    const TRACE: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let mut env = TestEnv::new(|_| {});
    env.wal.values = vec![("headers", format!(r#"{{"traceparent": "{TRACE}"}}"#))];
    env.commit(1, 1);
    let mut size = expect_alone(&mut env, 1).messages[0].header_frame_bytes();
    for (sent, quarantined) in [(1, 0), (0, 1)] {
        let frame_max = u32::try_from(size - 1).unwrap();
        env.relay.on_broker_state(env.now(), Broker::Down);
        env.relay.on_broker_state(env.now(), Broker::Ready(BrokerLimits { frame_max }));
        let windows = env.windows();
        assert_eq!((windows.len(), env.table.rows.len()), (sent, quarantined));
        if let Some(window) = windows.first() {
            assert!(window.messages[0].headers().all(|(name, _)| name != "traceparent"));
            size = window.messages[0].header_frame_bytes();
        }
    }
}
