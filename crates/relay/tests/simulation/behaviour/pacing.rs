//! The rate on a route with a full queue follows the confirms, and a failing route always finds a probe.

use postrider_relay::{Notice, Settings, Verdict, Window, WindowEnd};

use super::env::{MS, RETURNED, SECOND, TestEnv, confirm, events, nack};
use crate::settings::copies;
use crate::table::State;
use crate::wal::{Event, ROUTES};

/// Forty aggregates of one route with eight events each, whose queue has been full for a second.
fn paced(change: impl FnOnce(&mut Settings)) -> TestEnv {
    let mut env = TestEnv::new(change);
    env.commit_all((1..=8).flat_map(|seq| (0..40).map(move |number| (number * ROUTES + 1, seq))));
    env.run_for(SECOND, nack);
    env.advance(100 * MS);
    env
}

/// Answers one round trip, and returns the number of its messages.
fn round(env: &mut TestEnv, verdict: fn(Event) -> Verdict) -> usize {
    let windows = env.windows();
    for window in &windows {
        env.answer(window, verdict, WindowEnd::Complete);
    }
    windows.iter().map(|window| window.messages.len()).sum()
}

#[test]
fn the_rate_grows_gradually_once_the_queue_has_room() {
    let mut env = paced(|_| {});
    let rounds = [(); 20].map(|()| round(&mut env, confirm));
    // If the queue is full again, a whole round is rejected and becomes duplicates in the route's other queues.
    let is_gradual = rounds.windows(2).all(|pair| (pair[0]..=pair[0] * 3 / 2 + 1).contains(&pair[1]));
    assert!(rounds[0] == 1 && is_gradual && rounds[19] >= 10, "{rounds:?}");
}

#[test]
fn confirms_that_arrive_while_nobody_waits_admit_about_as_many_events() {
    let mut env = TestEnv::new(|_| {});
    env.commit_all((0..20).map(|number| (number * ROUTES + 1, 1)));
    env.stream();
    let rejected = env.windows().remove(0);
    env.answer(&rejected, nack, WindowEnd::Complete);
    env.commit_all((20..28).map(|number| (number * ROUTES + 1, 1)));
    env.stream();
    let accepted = env.windows().remove(0);
    env.advance(150 * MS);
    env.answer(&accepted, confirm, WindowEnd::Complete);
    let admitted = round(&mut env, confirm);
    assert!((8..16).contains(&admitted), "eight confirms have admitted {admitted} events");
}

#[test]
fn confirms_that_may_be_older_than_the_nack_admit_nothing() {
    let mut env = paced(|_| {});
    env.commit_all((40..60).map(|number| (number * ROUTES + 1, 1)));
    env.stream();
    let (live, probe): (Vec<Window>, _) =
        env.windows().into_iter().partition(|window| window.messages.len() == 20);
    env.answer(&probe[0], nack, WindowEnd::Complete);
    env.answer(&live[0], confirm, WindowEnd::Complete);
    assert_eq!(round(&mut env, confirm), 0);
}

#[test]
fn a_turn_covers_several_events_of_an_aggregate_only_while_the_route_confirms() {
    let mut env = paced(|settings| settings.events_per_key = 4);
    assert_eq!([(); 2].map(|()| round(&mut env, confirm)), [1, 4]);
}

#[test]
fn a_route_that_loses_its_binding_is_no_longer_paced() {
    let mut env = paced(|settings| settings.attempts = 1);
    env.run_for(10 * MS, |_| RETURNED);
    assert!(env.rows(State::Parked) >= 39 * 8, "{}", env.rows(State::Parked));
}

#[test]
fn a_brief_series_of_nacks_is_not_logged() {
    let mut env = TestEnv::new(|_| {});
    env.commit_all((0..40).map(|number| (number * ROUTES + 1, 1)));
    env.run_for(500 * MS, nack);
    assert_eq!(env.notices, []);
    env.run_for(5 * SECOND, nack);
    assert!(matches!(env.notices[..], [Notice::BadRoute { .. }]));
}

#[test]
fn the_event_that_has_used_attempts_stays_the_probe() {
    let mut env = TestEnv::new(|_| {});
    env.commit(1, 1);
    env.answer_all(|_| RETURNED);
    env.commit_all([(6, 1), (11, 1)]);
    let sent = env.run_for(2 * SECOND, |_| RETURNED);
    assert!(sent.len() > 2 && sent.iter().all(|(_, event)| event.aggregate == 1), "{sent:?}");
}

#[test]
fn another_event_takes_over_when_the_probe_is_erased_before_it_is_sent() {
    let mut env = TestEnv::new(|settings| settings.lanes = 1);
    env.commit(1, 1);
    env.answer_all(|_| RETURNED);
    env.commit_all([(6, 1), (2, 1)]);
    env.stream();
    let occupying = env.windows().remove(0);
    env.run_for(SECOND, confirm);
    env.table.erase_unstored(1, Event { aggregate: 1, seq: 1, poison: false }, true, &mut env.wal);
    env.run_for(MS, confirm);
    env.answer(&occupying, confirm, WindowEnd::Complete);
    assert!(env.run_for(SECOND, confirm).iter().map(|(_, event)| event.aggregate).eq([6]));
}

#[test]
fn a_route_without_confirms_is_not_probed_while_half_of_the_channels_have_stalled() {
    for (stalled, expected) in [(3, [(1, 1), (2, 1)].as_slice()), (4, &[(2, 1)])] {
        let mut env = TestEnv::new(|_| {});
        let mut send = |aggregate| {
            env.commit(aggregate, 1);
            env.windows().remove(0)
        };
        let windows: Vec<_> = [1, 2, 3, 8, 13, 18].into_iter().take(2 + stalled).map(&mut send).collect();
        env.answer(&windows[0], |_| Verdict::Unanswered, WindowEnd::Overdue);
        env.answer(&windows[1], |_| RETURNED, WindowEnd::Complete);
        for window in &windows[2..] {
            env.answer(window, |_| Verdict::Unanswered, WindowEnd::Stalled);
        }
        assert!(env.windows().is_empty());
        env.advance(SECOND);
        assert_eq!(env.windows().iter().flat_map(events).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn the_second_message_of_an_event_is_paced_only_if_the_first_was_rejected() {
    let mut env = TestEnv::new(|settings| settings.mapping.further = vec![copies()]);
    for aggregate in [1, 6] {
        env.commit(aggregate, 1);
        assert_eq!([round(&mut env, confirm), round(&mut env, nack)], [1, 1]);
    }
    env.commit(11, 1);
    round(&mut env, nack);
    env.advance(150 * MS);
    let first_only = |event: Event| if event.aggregate == 11 { Verdict::Confirmed } else { Verdict::Nacked };
    assert_eq!([round(&mut env, first_only), round(&mut env, nack)], [2, 0]);
}

#[test]
fn a_probe_that_had_to_wait_for_its_exchange_still_gets_its_own_window() {
    let mut env = TestEnv::new(|_| {});
    env.wal.values = vec![("exchange", "other".to_owned())];
    let closed = WindowEnd::ChannelClosed { code: 406, text: String::new() };
    for (aggregate, verdict, end) in [
        (1, RETURNED, WindowEnd::Complete),
        (2, Verdict::Nacked, WindowEnd::Complete),
        (3, Verdict::Unanswered, closed),
    ] {
        env.commit(aggregate, 1);
        let window = env.windows().remove(0);
        env.answer(&window, |_| verdict, end);
    }
    env.commit(4, 1);
    let verifying = env.windows().remove(0);
    assert_eq!(env.run_for(SECOND, confirm), []);
    env.answer(&verifying, confirm, WindowEnd::Complete);
    assert_eq!(env.windows().iter().map(|window| window.messages.len()).collect::<Vec<_>>(), [1, 1]);
}
