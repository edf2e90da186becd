//! An event's messages are published one at a time, and the slot waits for the last.

use std::time::Duration;

use postrider_relay::quarantine::StoredMessage;
use postrider_relay::{MappingSettings, Verdict, WindowEnd};

use super::env::{RETURNED, TestEnv};
use crate::settings::{COPIES, copies};
use crate::table::State;
use crate::wal::SCHEDULED;

fn env(attempts: u32) -> TestEnv {
    TestEnv::new(|settings| {
        settings.attempts = attempts;
        settings.mapping.further = vec![copies()];
    })
}

/// Answers the next windows with `verdict` and returns the exchanges of their messages.
fn next(env: &mut TestEnv, verdict: Verdict) -> Vec<String> {
    let windows = env.windows();
    let exchanges = windows.iter().flat_map(|window| &window.messages);
    let exchanges = exchanges.map(|message| message.exchange.to_string()).collect();
    for window in &windows {
        env.answer(window, |_| verdict, WindowEnd::Complete);
    }
    exchanges
}

#[test]
fn the_slot_and_the_next_event_wait_for_the_last_message() {
    let mut env = env(1);
    env.commit(1, 1);
    env.commit(1, 2);
    let snapshot = |env: &TestEnv| env.relay.snapshot(env.now());
    for (exchange, published) in [("postrider", 0), (COPIES, 1), ("postrider", 1), (COPIES, 2)] {
        let reported = env.reported;
        env.advance(Duration::from_secs(2));
        assert_eq!(next(&mut env, Verdict::Confirmed), [exchange]);
        assert_eq!(snapshot(&env).counters.published, published);
        assert_eq!(env.relay.partly_delivered(), usize::from(exchange != COPIES));
        assert!(exchange == "postrider" || env.reported == reported, "a message is still in flight");
    }
    env.advance(Duration::from_secs(2));
    env.windows();
    assert_eq!(env.reported.map(|lsn| lsn.0), Some(env.wal.end));
    let end = snapshot(&env);
    assert_eq!((end.in_flight_events, end.in_flight_bytes), (0, 0));
}

#[test]
fn a_failed_message_is_quarantined_with_the_remaining_ones() {
    let mut env = env(1);
    env.commit(1, 1);
    assert_eq!(next(&mut env, RETURNED), ["postrider"]);
    env.advance(Duration::from_secs(60));
    assert!(env.windows().is_empty(), "the other message waits as well");
    let (position, row) = env.table.rows.iter().next().expect("a row");
    let exchanges = |message: &StoredMessage| message.exchange.as_deref().map(str::to_owned);
    let message = &row.message;
    assert_eq!(exchanges(message).as_deref(), Some("postrider"));
    assert_eq!(message.further.iter().filter_map(exchanges).collect::<Vec<_>>(), [COPIES]);
    let position = *position;
    env.request("retry", &[position]);
    for exchange in ["postrider", COPIES] {
        assert_eq!(next(&mut env, Verdict::Confirmed), [exchange]);
    }
    env.windows();
    assert!(!env.table.rows[&position].is_undelivered());

    // A message that was already delivered is not stored.
    env.commit(2, 1);
    assert_eq!(next(&mut env, Verdict::Confirmed), ["postrider"]);
    assert_eq!(next(&mut env, RETURNED), [COPIES]);
    env.advance(Duration::from_secs(60));
    env.windows();
    let (_, row) = env.table.rows.iter().next_back().expect("a row");
    assert_eq!((exchanges(&row.message).as_deref(), row.message.further.len()), (Some(COPIES), 0));
}

#[test]
fn a_message_stored_without_its_body_is_not_sent() {
    let mut env = env(1);
    env.commit(1, 1);
    assert_eq!(next(&mut env, RETURNED), ["postrider"]);
    env.windows();
    let (&position, row) = env.table.rows.iter_mut().next().expect("a row");
    row.message.further[0].body = None;
    env.request("retry", &[position]);
    assert_eq!(next(&mut env, Verdict::Confirmed), ["postrider"]);
    assert!(next(&mut env, Verdict::Confirmed).is_empty());
    assert_eq!(env.table.rows[&position].state, State::Parked, "the row is kept");
}

#[test]
fn routes_match_by_pattern_and_instead_is_exclusive() {
    let further = |events: &str, instead| {
        let mut further = copies();
        (further.events, further.instead) = (vec![events.into()], instead);
        further
    };
    let check = |events: &str, instead: bool, expected: &[&str]| {
        let mut env = TestEnv::new(|settings| {
            let mapping = std::mem::take(&mut settings.mapping);
            settings.mapping =
                MappingSettings { further: vec![further(events, instead), copies()], ..mapping };
        });
        env.commit(1, 1);
        let mut out = Vec::new();
        loop {
            let exchanges = next(&mut env, Verdict::Confirmed);
            if exchanges.is_empty() {
                break;
            }
            out.extend(exchanges);
        }
        assert_eq!(out, expected, "{events} {instead}");
    };
    check("*", false, &["postrider", COPIES, COPIES]);
    check("*", true, &[COPIES]);
    check("none.*", true, &["postrider", COPIES]);
}

#[test]
fn a_waiting_row_does_not_repeat_its_first_message_while_the_second_is_rejected() {
    let mut env = TestEnv::with_spilling(0, |settings| settings.mapping.further = vec![copies()]);
    env.table.database.now_us = i64::MAX / 2;
    env.commit(SCHEDULED, 1);
    let mut exchanges = Vec::new();
    for _ in 0..200 {
        env.advance(Duration::from_millis(50));
        let verdict = if exchanges.is_empty() { Verdict::Confirmed } else { Verdict::Nacked };
        exchanges.extend(next(&mut env, verdict));
    }
    assert!(exchanges.len() > 2 && exchanges[1..].iter().all(|exchange| exchange == COPIES), "{exchanges:?}");
    env.advance(Duration::from_secs(60));
    assert_eq!(next(&mut env, Verdict::Confirmed), [COPIES]);
    env.windows();
    assert!(env.table.rows.is_empty());
}
