//! The order of an aggregate's events, with one or several of them in flight.

use std::time::Duration;

use postrider_relay::{Verdict, WindowEnd};

use super::env::{TestEnv, events};
use crate::wal::Event;

#[test]
fn an_aggregate_has_one_event_in_flight_and_retries_get_their_own_windows() {
    let mut env = TestEnv::new(|_| {});
    for seq in 1..=3 {
        env.commit(1, seq);
    }
    let first = env.windows();
    assert_eq!(first.iter().map(events).collect::<Vec<_>>(), [[(1, 1)]]);
    env.answer(&first[0], |_| Verdict::Nacked, WindowEnd::Complete);
    env.commit(2, 1);
    assert_eq!(env.windows().iter().map(events).collect::<Vec<_>>(), [[(2, 1)]], "aggregate 1 waits");
    env.advance(Duration::from_millis(130));
    env.commit(3, 1);
    let windows = env.windows();
    assert!(
        windows.iter().all(|window| window.messages.len() == 1),
        "a retry shares no window with a new event"
    );
    assert_eq!(windows.len(), 2);
}

#[test]
fn nothing_is_lost_with_several_events_per_key() {
    let mut env = TestEnv::new(|settings| settings.events_per_key = 10);
    for seq in 1..=25 {
        env.commit(1, seq);
    }
    let first = env.windows().remove(0);
    assert_eq!(first.messages.len(), 10);
    let some = |event: Event| if event.seq.is_multiple_of(3) { Verdict::Nacked } else { Verdict::Confirmed };
    env.answer(&first, some, WindowEnd::Complete);
    env.advance(Duration::from_secs(1));
    let mut rest: Vec<_> = env.answer_all(|_| Verdict::Confirmed).iter().map(|event| event.seq).collect();
    assert_eq!(rest[..3], [3, 6, 9], "rejected events go first, in order");
    rest.sort_unstable();
    assert_eq!(rest.len(), 18);
    assert_eq!(env.relay.snapshot(env.now()).in_flight_events, 0);
}

#[test]
fn several_events_per_key_do_not_overfill_a_window() {
    let mut env = TestEnv::new(|settings| (settings.events_per_key, settings.window_events) = (3, 4));
    for aggregate in [1, 2] {
        (1..=3).for_each(|seq| env.commit(aggregate, seq));
    }
    assert_eq!(events(&env.windows()[0]), [(1, 1), (1, 2), (1, 3), (2, 1)]);
}
