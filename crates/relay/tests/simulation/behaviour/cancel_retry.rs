//! Discarding or parking quarantine rows while they are being retried.

use postrider_relay::{Broker, Notice, Position, Unrouted, Verdict, Window, WindowEnd};

use super::env::{READY, RETURNED, TestEnv, events, nack};
use crate::table::State;
use crate::wal::Event;

/// Parks events 1 to 3 of aggregates 7 and 8 and returns their positions.
fn parked(env: &mut TestEnv) -> Vec<Position> {
    for aggregate in [7, 8] {
        env.wal.commit(vec![Some(Event { aggregate, seq: 0, poison: true })]);
        for seq in 1..=3 {
            env.commit(aggregate, seq);
        }
    }
    env.answer_all(|_| Verdict::Confirmed);
    let positions: Vec<_> = env.table.rows.keys().copied().collect();
    env.request("discard", &[positions[0], positions[4]]);
    env.answer_all(|_| Verdict::Confirmed);
    [&positions[1..4], &positions[5..]].concat()
}

/// The rows' states, as one letter per row and one word per aggregate.
fn states(env: &TestEnv) -> String {
    let letter = |state| match state {
        State::Parked => 'p',
        State::Released => 'r',
        State::Delivered => 'd',
        State::Discarded => 'x',
        State::Waiting | State::Scheduled => 'w',
    };
    let of = |aggregate| {
        let rows = env.table.rows.values().filter(|row| row.event.aggregate == aggregate);
        rows.filter(|row| row.event.seq > 0).map(|row| letter(row.state)).collect::<String>()
    };
    [of(7), of(8)].join(" ")
}

/// The aggregate and sequence number of each published event.
fn published(windows: &[Window]) -> Vec<(u32, u32)> {
    windows.iter().flat_map(events).collect()
}

#[test]
fn discarding_a_row_in_backoff_keeps_the_rest_in_order() {
    let mut env = TestEnv::new(|_| {});
    let rows = parked(&mut env);
    env.request("retry", &rows[..3]);
    assert_eq!(env.answer_all(nack).len(), 1);
    assert_eq!(states(&env), "rrr ppp");
    // The clock stands still, so the row is still backing off.
    env.request("discard", &rows[..1]);
    let windows = env.windows();
    assert_eq!((states(&env), published(&windows)), ("xrr ppp".to_owned(), vec![(7, 2)]));
    // This row is in flight, so the request waits for its result.
    env.request("discard", &rows[1..2]);
    assert_eq!((states(&env), published(&env.windows())), ("xrr ppp".to_owned(), vec![]));
    env.answer(&windows[0], |_| Verdict::Confirmed, WindowEnd::Complete);
    let sent: Vec<_> = env.answer_all(|_| Verdict::Confirmed).iter().map(|event| event.seq).collect();
    assert_eq!((states(&env), sent), ("xdd ppp".to_owned(), vec![3]), "what was confirmed is delivered");
    env.commit(7, 4);
    assert_eq!(env.answer_all(|_| Verdict::Confirmed).len(), 1, "its aggregate flows");
}

#[test]
fn discarding_a_row_in_flight_waits_for_its_result() {
    for verdict in [Verdict::Nacked, Verdict::Unanswered, Verdict::Confirmed] {
        let mut env = TestEnv::new(|_| {});
        let rows = parked(&mut env);
        env.request("retry", &rows[..3]);
        let windows = env.windows();
        assert_eq!(published(&windows), [(7, 1)]);
        env.request("discard", &rows[..1]);
        // A later request waits behind the discard.
        env.request("retry", &rows[3..]);
        assert!(env.windows().is_empty());
        assert_eq!(states(&env), "rrr ppp");
        if verdict == Verdict::Unanswered {
            env.relay.on_broker_state(env.now(), Broker::Down);
            env.relay.on_broker_state(env.now(), READY);
        } else {
            env.answer(&windows[0], |_| verdict, WindowEnd::Complete);
        }
        let next = env.windows();
        let first = if verdict == Verdict::Confirmed { 'd' } else { 'x' };
        assert_eq!(states(&env), format!("{first}rr rrr"), "{verdict:?}");
        assert_eq!(published(&next), [(7, 2), (8, 1)], "{verdict:?}");
    }
}

#[test]
fn a_cancelled_retry_can_be_repeated_in_order() {
    let mut env = TestEnv::new(|_| {});
    let rows = parked(&mut env);
    env.request("retry", &rows);
    let windows = env.windows();
    assert_eq!(published(&windows), [(7, 1), (8, 1)]);
    for window in &windows {
        env.answer(window, nack, WindowEnd::Complete);
    }
    // Parking one row parks its whole aggregate.
    env.request("park", &rows[2..3]);
    env.windows();
    assert_eq!(states(&env), "ppp rrr");
    // A new event is parked behind them.
    env.commit(7, 4);
    env.advance(std::time::Duration::from_secs(60));
    let sent = env.answer_all(|_| Verdict::Confirmed);
    assert_eq!(
        sent.iter().map(|event| (event.aggregate, event.seq)).collect::<Vec<_>>(),
        [(8, 1), (8, 2), (8, 3)]
    );
    assert_eq!(states(&env), "pppp ddd");
    env.request("retry", &rows[..1]);
    let sent: Vec<_> = env.answer_all(|_| Verdict::Confirmed).iter().map(|event| event.seq).collect();
    assert_eq!((states(&env), sent), ("dddd ddd".to_owned(), vec![1, 2, 3, 4]));
    let reported =
        env.notices.iter().filter(|notice| matches!(notice, Notice::Followed { verb: "park", rows: 3, .. }));
    assert_eq!(reported.count(), 1, "{:?}", env.notices);
}

#[test]
fn discarding_parked_rows_does_not_wait_for_other_retries() {
    let mut env = TestEnv::new(|_| {});
    let rows = parked(&mut env);
    env.request("retry", &rows[..3]);
    assert_eq!(published(&env.windows()), [(7, 1)]);
    env.request("discard", &rows[3..5]);
    env.windows();
    assert_eq!(states(&env), "rrr xxp");
}

#[test]
fn a_row_that_fails_during_a_cancel_keeps_its_reason() {
    let mut env = TestEnv::new(|settings| settings.attempts = 1);
    let rows = parked(&mut env);
    env.request("retry", &rows[..3]);
    let windows = env.windows();
    env.request("park", &rows[..3]);
    env.request("discard", &rows[..1]);
    assert!(env.windows().is_empty());
    env.answer(&windows[0], |_| super::env::RETURNED, WindowEnd::Complete);
    env.windows();
    assert_eq!(states(&env), "xpp ppp");
    // The failure is stored first, so the request finds the row already parked.
    let parked_already = |notice: &Notice| matches!(notice, Notice::Followed { verb: "park", rows: 0, .. });
    assert!(env.notices.iter().any(parked_already), "{:?}", env.notices);
    assert!(env.notices.iter().any(|notice| matches!(notice, Notice::PutBack { .. })), "{:?}", env.notices);
}

#[test]
fn a_cancelled_row_that_stays_released_is_loaded_again() {
    let mut env = TestEnv::new(|settings| (settings.attempts, settings.unrouted) = (1, Unrouted::Event));
    for aggregate in 1..=3 {
        env.commit(aggregate, 1);
    }
    env.answer_all(|_| RETURNED);
    let rows: Vec<_> = env.table.rows.keys().copied().collect();
    assert_eq!(rows.len(), 3, "the rows are independent");
    env.request("retry", &rows[..2]);
    for window in env.windows() {
        env.answer(&window, nack, WindowEnd::Complete);
    }
    // The third row is not loaded, so its aggregate is unknown and all retries are cancelled.
    env.request("park", &rows[1..]);
    let sent = env.answer_all(|_| Verdict::Confirmed);
    assert_eq!(sent.iter().map(|event| event.aggregate).collect::<Vec<_>>(), [1]);
}
