//! Events that are read back from the table: what a clean end waits for, and what happens when the broker rejects them.

use postrider_relay::quarantine::{RowCause, Scope};
use postrider_relay::{ExtraRoute, Notice, Position, Settings, Verdict, Window, WindowEnd};

use super::env::{MS, RETURNED, SECOND, TestEnv, confirm, nack};
use crate::settings::copies;
use crate::table::State;
use crate::table::decisions::Action;
use crate::wal::{Event, ROUTES, SCHEDULED};

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Stored {
    Released,
    Spilled,
    Scheduled,
}

impl Stored {
    pub(super) const ALL: [Self; 3] = [Self::Released, Self::Spilled, Self::Scheduled];
}

/// A relay that has published one stored event, which is on its last attempt and has no result yet.
pub(super) fn in_flight(stored: Stored) -> (TestEnv, Window) {
    let mut env = TestEnv::with_spilling(1 << 30, |settings| {
        (settings.attempts, settings.in_flight_events) = (1, if stored == Stored::Spilled { 1 } else { 100 });
    });
    env.commit(if stored == Stored::Scheduled { SCHEDULED } else { 1 }, 1);
    env.run_for(60 * MS, |_| if stored == Stored::Released { RETURNED } else { Verdict::Nacked });
    if stored == Stored::Released {
        env.decide_all(Action::Retry);
        env.stream();
    }
    env.advance(10 * SECOND);
    env.table.database.now_us += 10_000_000;
    let window = env.windows().remove(0);
    assert_eq!(env.table.rows.len(), 1);
    (env, window)
}

/// Drains the relay one task at a time, and checks that it finishes, but not before `is_written` is true.
fn assert_drain_waits(env: &mut TestEnv, is_written: impl Fn(&TestEnv) -> bool, case: &str) {
    env.relay.drain();
    for _ in 0..10 {
        assert!(is_written(env) || !env.relay.drained(), "{case}");
        env.advance(20 * MS);
        env.windows();
        assert!(is_written(env) || !env.relay.drained(), "{case}");
        env.finish_task();
    }
    assert!(is_written(env) && env.relay.drained(), "{case}");
}

#[test]
fn a_drain_waits_until_the_result_of_a_stored_event_is_recorded() {
    for stored in Stored::ALL {
        for verdict in [Verdict::Confirmed, RETURNED] {
            let (mut env, window) = in_flight(stored);
            // A survey is running, so the write has to wait.
            env.holds_tasks = true;
            env.advance(SECOND);
            env.windows();
            assert!(env.running.is_some());
            env.answer(&window, |_| verdict, WindowEnd::Complete);
            env.windows();
            let is_written = |env: &TestEnv| {
                env.table.rows.values().all(|row| row.is_finished() || row.state == State::Parked)
            };
            assert_drain_waits(&mut env, is_written, &format!("{stored:?}, {verdict:?}"));
        }
    }
}

#[test]
fn a_drain_waits_for_events_on_their_way_into_the_table_unless_it_has_no_room() {
    for (aggregate, spill_bytes, rows) in [(SCHEDULED, 0, 8), (1, 1 << 30, 8), (1, 1, 1)] {
        let mut env = TestEnv::with_spilling(spill_bytes, |settings| settings.in_flight_events = 8);
        // A relay that is behind runs a survey, and the events have to wait for it.
        (env.holds_tasks, env.unix_us) = (true, 2_000_000);
        env.advance(SECOND);
        env.commit(aggregate, 1);
        env.answer_all(nack);
        (2..=8).for_each(|seq| env.commit(aggregate, seq));
        env.windows();
        assert_drain_waits(
            &mut env,
            |env| env.table.rows.len() == rows,
            &format!("{aggregate}, {spill_bytes}"),
        );
    }
}

#[test]
fn a_relay_has_not_caught_up_while_a_command_waits_for_it() {
    let (mut env, window) = in_flight(Stored::Released);
    env.relay.on_stream_cut();
    env.decide(Action::Park, &[], &[window.messages[0].position]);
    env.advance(SECOND);
    env.windows();
    assert!(!env.relay.caught_up());
    env.answer(&window, confirm, WindowEnd::Complete);
    env.windows();
    assert!(env.relay.caught_up());
}

/// Retries two events of each aggregate, which are so large that a rejected aggregate has to leave memory.
fn retrying_large_events(aggregates: &[u32], change: impl FnOnce(&mut Settings)) -> TestEnv {
    let mut env = TestEnv::new(|settings| {
        (settings.attempts, settings.in_flight_bytes) = (1, 1 << 30);
        change(settings);
    });
    env.wal.padding = 1 << 20;
    env.commit_all(aggregates.iter().flat_map(|&aggregate| [(aggregate, 1), (aggregate, 2)]));
    env.run_for(MS, |_| RETURNED);
    env.decide_all(Action::Retry);
    env
}

#[test]
fn every_message_is_confirmed_once_whichever_of_them_is_rejected_for_a_while() {
    let exchanges = ["postrider", "copies", "audit"];
    let routes = |settings: &mut Settings| {
        let mut audit: ExtraRoute = copies();
        audit.mapping.exchange = "audit".parse().unwrap();
        settings.mapping.further = vec![copies(), audit];
    };
    for rejected in exchanges {
        let mut scheduled = TestEnv::new(routes);
        scheduled.table.database.now_us = 60_000_000;
        scheduled.commit_all([(SCHEDULED, 1), (SCHEDULED, 2)]);
        for mut env in [scheduled, retrying_large_events(&[1], routes)] {
            let mut confirmed = Vec::new();
            env.stream();
            for round in 0..100 {
                env.advance(50 * MS);
                for window in env.windows() {
                    let is_full = round < 20 && &*window.messages[0].exchange == rejected;
                    env.answer(&window, if is_full { nack } else { confirm }, WindowEnd::Complete);
                    confirmed.extend(window.messages.into_iter().filter(|_| !is_full));
                }
            }
            confirmed.sort_by_key(|message| message.position);
            let found: Vec<_> = confirmed.iter().map(|message| &*message.exchange).collect();
            assert_eq!(found, [exchanges, exchanges].concat(), "{rejected}");
        }
    }
}

#[test]
fn a_rejected_row_leaves_memory_unless_it_is_a_retry_that_is_in_nobodys_way() {
    for stored in Stored::ALL {
        let (mut env, window) = in_flight(stored);
        env.answer(&window, nack, WindowEnd::Complete);
        env.run_for(50 * MS, nack);
        assert_eq!(env.snapshot().aggregates, usize::from(stored == Stored::Released), "{stored:?}");
    }
}

#[test]
fn only_a_decision_about_a_deferred_row_ends_its_wait() {
    type Discard = fn(&mut TestEnv, Position);
    let discards: [Discard; 2] =
        [|env, row| env.decide(Action::Discard, &[], &[row]), |env, row| env.request("discard", &[row])];
    for discard in discards {
        let mut env = retrying_large_events(&[1], |_| {});
        env.run_for(60 * SECOND, nack);
        while env.run_for(100 * MS, nack).is_empty() {}
        env.run_for(100 * MS, nack);
        env.decide(Action::Discard, &[], &[Position::default()]);
        assert_eq!(env.run_for(100 * MS, nack), []);
        let first = *env.table.rows.keys().next().unwrap();
        discard(&mut env, first);
        assert_eq!(env.run_for(100 * MS, confirm).len(), 1);
    }
}

#[test]
fn once_rows_are_deferred_every_rejected_row_takes_turns_with_them() {
    let mut env = TestEnv::new(|settings| (settings.attempts, settings.burst_events) = (1, 0));
    env.commit_all((0..600).map(|number| (number * ROUTES + 1, 1)));
    env.run_for(MS, |_| RETURNED);
    env.decide_all(Action::Retry);
    env.run_for(SECOND, nack);
    assert!(env.snapshot().aggregates <= 1, "{:?}", env.snapshot());
}

#[test]
fn deferred_rows_do_not_wait_for_a_probe_whose_rows_were_deleted() {
    for deleted in [1, 6] {
        let mut env = retrying_large_events(&[1, 6], |_| {});
        env.run_for(SECOND, nack);
        while env.snapshot().aggregates > 0 {
            env.run_for(10 * MS, nack);
        }
        env.table.rows.retain(|_, row| row.event.aggregate != deleted);
        assert_eq!(env.run_for(5 * SECOND, confirm).len(), 2);
    }
}

#[test]
fn a_spilled_event_that_fails_is_logged_with_the_number_of_its_followers() {
    let mut env =
        TestEnv::with_spilling(1 << 30, |settings| (settings.in_flight_events, settings.attempts) = (8, 1));
    env.table.reads_fully = true;
    (1..=8).for_each(|seq| env.commit(1, seq));
    env.run_for(50 * MS, nack);
    env.run_for(SECOND, |event: Event| if event.seq < 4 { Verdict::Confirmed } else { RETURNED });
    assert!(
        matches!(env.notices.last(), Some(Notice::Quarantined { followers: 4, .. })),
        "{:?}",
        env.notices
    );
    assert_eq!(env.rows(State::Parked), 5);
}

#[test]
fn reading_a_spilled_aggregate_does_not_slow_down_as_its_rows_are_delivered() {
    let mut env = TestEnv::with_spilling(1 << 30, |settings| settings.in_flight_events = 60);
    (1..=60).for_each(|seq| env.commit(1, seq));
    env.run_for(50 * MS, nack);
    assert_eq!(env.rows(State::Waiting), 60);
    assert_eq!(env.run_for(SECOND, confirm).len(), 60);
    assert!(env.table.dead_entries_read <= 60, "{}", env.table.dead_entries_read);
}

#[test]
fn a_retry_on_a_route_that_is_given_up_is_parked_again_even_during_a_hold() {
    let mut env = TestEnv::new(|settings| (settings.attempts, settings.burst_events) = (1, 3));
    env.commit_all((0..3).map(|number| (number * ROUTES + 1, 1)));
    env.run_for(MS, |_| RETURNED);
    env.decide_all(Action::Retry);
    assert_eq!(env.run_for(10 * MS, |_| RETURNED).len(), 1);
    assert_eq!(env.rows(State::Parked), 3);
    // A live event waits for the next probe instead.
    env.commit(16, 1);
    assert_eq!((env.run_for(10 * MS, confirm), env.snapshot().held_events), (vec![], 0));
}

/// The table's queries keep an aggregate in order by the first, and select rows for automatic retries by the second.
#[test]
fn scope_and_cause_have_the_names_that_stored_rows_use() {
    assert_eq!([Scope::Key.as_str(), RowCause::Route.as_str()], ["key", "route"]);
}
