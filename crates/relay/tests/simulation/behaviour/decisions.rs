//! A command's result is final once the relay has reported it, and a decision stops only the events that it names.

use postrider_relay::quarantine::AggregateHash;
use postrider_relay::{AggregateKey, Lsn, Notice, Verdict, WindowEnd};

use super::env::{MS, RETURNED, SECOND, TestEnv, confirm, events, nack};
use super::stored::{Stored, in_flight};
use crate::settings::copies;
use crate::table::State;
use crate::table::decisions::Action;
use crate::wal::{Command, Event, SCHEDULED};

fn key(aggregate: u32) -> AggregateHash {
    AggregateHash::of(&AggregateKey::new("order", &aggregate.to_string()))
}

fn is_awaited(env: &TestEnv) -> bool {
    !env.table.database.decisions.awaited.is_empty()
}

/// Erases the aggregate's events that have no row, without streaming the request.
fn erase(env: &mut TestEnv, aggregate: u32) {
    let id = u32::try_from(env.table.database.decisions.last + 1).unwrap();
    env.table.erase_unstored(id, Event { aggregate, seq: 1, poison: false }, true, &mut env.wal);
}

#[test]
fn a_command_waits_until_the_confirm_of_its_row_is_recorded() {
    for stored in Stored::ALL {
        // The confirm arrives while the relay is reading the decision, or after that.
        for is_confirmed_early in [true, false] {
            let (mut env, window) = in_flight(stored);
            env.decide(Action::Erase, &[], &[window.messages[0].position]);
            env.holds_tasks = true;
            env.advance(SECOND);
            env.windows();
            env.finish_task();
            env.windows();
            if !is_confirmed_early {
                env.finish_tasks_while(is_awaited);
                assert!(is_awaited(&env), "{stored:?}");
            }
            env.answer(&window, confirm, WindowEnd::Complete);
            env.finish_tasks_while(is_awaited);
            assert_eq!(
                (is_awaited(&env), env.rows(State::Delivered)),
                (false, 1),
                "{stored:?}, {is_confirmed_early}"
            );
        }
    }
}

#[test]
fn a_command_does_not_wait_for_the_rows_of_another_aggregate() {
    let mut env = TestEnv::new(|settings| settings.attempts = 1);
    env.commit_all([(1, 1), (2, 1)]);
    env.run_for(MS, |_| RETURNED);
    env.decide_all(Action::Retry);
    env.stream();
    for window in env.windows().iter().filter(|window| events(window) == [(1, 1)]) {
        env.answer(window, nack, WindowEnd::Complete);
    }
    env.decide(Action::Park, &[key(1)], &[]);
    assert_eq!(env.run_for(2 * SECOND, confirm), []);
    assert!(!is_awaited(&env) && env.snapshot().windows == 1);
}

#[test]
fn the_unread_events_of_a_discarded_aggregate_are_not_sent_but_later_ones_are() {
    // The relay learns of the decision when its session starts, or from a survey.
    for restarts in [true, false] {
        let mut env = TestEnv::new(|_| {});
        env.commit_unmappable(1, 1);
        env.windows();
        env.commit_unread(1, 2);
        // The stream reaches this other decision first.
        env.decide(Action::Park, &[key(1)], &[]);
        (3..=4).for_each(|seq| env.commit_unread(1, seq));
        env.decide(Action::Discard, &[key(1)], &[]);
        if restarts {
            env.start_session_at(Lsn(0));
        }
        env.advance(SECOND);
        env.windows();
        while let Some(frame) = env.walsender.next(&env.wal) {
            env.relay.on_frame(env.now(), frame).unwrap();
            assert_eq!(env.answer_all(confirm), [], "{restarts}");
        }
        assert_eq!((env.rows(State::Discarded), env.snapshot().parked_aggregates), (4, 0));
        env.commit(1, 5);
        assert_eq!(env.answer_all(confirm).len(), 1);
    }
}

#[test]
fn a_scheduled_row_that_is_released_while_it_is_being_sent_is_neither_repeated_nor_forgotten() {
    for (verdict, repeats, state) in [
        (Verdict::Confirmed, 0, State::Delivered),
        (Verdict::Nacked, 1, State::Delivered),
        (RETURNED, 0, State::Parked),
    ] {
        let (mut env, window) = in_flight(Stored::Scheduled);
        env.decide(Action::Retry, &[], &[window.messages[0].position]);
        assert_eq!(env.run_for(2 * SECOND, confirm), []);
        env.answer(&window, |_| verdict, WindowEnd::Complete);
        assert_eq!((env.run_for(2 * SECOND, confirm).len(), env.rows(state)), (repeats, 1), "{verdict:?}");
    }
}

#[test]
fn an_erasure_is_settled_only_together_with_the_number_of_its_events_that_were_confirmed() {
    let mut env = TestEnv::new(|_| {});
    (1..=3).for_each(|aggregate| env.commit(aggregate, 1));
    let window = env.windows().remove(0);
    (1..=3).for_each(|aggregate| erase(&mut env, aggregate));
    env.run_for(SECOND, confirm);
    env.answer(
        &window,
        |event| if event.aggregate == 3 { Verdict::Nacked } else { Verdict::Confirmed },
        WindowEnd::Complete,
    );
    assert_eq!(env.run_for(SECOND, confirm), []);
    assert_eq!(env.table.database.decisions.reported, [(1, 1), (2, 1), (3, 0)].into());
}

#[test]
fn the_remaining_messages_of_an_erased_event_are_not_sent() {
    let mut env = TestEnv::new(|settings| settings.mapping.further = vec![copies()]);
    env.commit(1, 1);
    let window = env.windows().remove(0);
    erase(&mut env, 1);
    env.run_for(SECOND, confirm);
    env.answer(&window, confirm, WindowEnd::Complete);
    assert_eq!(env.run_for(SECOND, confirm), []);
}

#[test]
fn an_erased_event_is_not_stored_even_if_the_relay_has_not_seen_the_erasure() {
    let mut env = TestEnv::new(|_| {});
    env.commit_unmappable(1, 1);
    erase(&mut env, 1);
    env.windows();
    assert!(env.table.rows.is_empty());
}

#[test]
fn an_event_that_is_erased_on_its_way_into_the_table_is_logged_and_not_stored() {
    let mut env = TestEnv::new(|_| {});
    env.holds_tasks = true;
    env.commit_unmappable(1, 1);
    env.windows();
    env.commit_unmappable(2, 1);
    erase(&mut env, 2);
    env.stream();
    env.finish_tasks_while(|_| true);
    assert!(env.table.rows.values().map(|row| row.event.aggregate).eq([1]));
    let is_logged = |notice: &Notice| matches!(notice, Notice::Erased { message_id, .. } if message_id.as_deref() == Some("2:1"));
    assert!(env.notices.iter().any(is_logged), "{:?}", env.notices);
}

#[test]
fn an_erased_event_that_waits_for_room_is_never_stored() {
    let mut env = TestEnv::with_spilling(1, |settings| settings.in_flight_events = 8);
    (1..=7).for_each(|seq| env.commit(1, seq));
    env.run_for(SECOND, nack);
    let stored: Vec<_> = env.table.rows.keys().copied().collect();
    assert_eq!(stored.len(), 1);
    erase(&mut env, 1);
    env.run_for(SECOND, nack);
    env.decide(Action::Erase, &[], &stored);
    assert_eq!(env.run_for(2 * SECOND, confirm), []);
    assert_eq!((env.table.rows.len(), env.snapshot().in_flight_events), (1, 0));
}

#[test]
fn an_erasure_by_time_spares_a_scheduled_event_that_was_inserted_before_it_but_committed_later() {
    const ERASED_US: i64 = 1_700_000_000_000_000;
    for (committed_us, stored) in [(ERASED_US, 0), (ERASED_US + 1, 1)] {
        let mut env = TestEnv::new(|_| {});
        let erasure = format!(r#"{{"ids": ["{SCHEDULED}:1"], "aggregates": [], "until_us": {ERASED_US}}}"#);
        env.table.database.decisions.erasures.insert(1, erasure);
        env.table.database.decisions.last = 1;
        env.start_session_at(Lsn(0));
        env.wal.now_us = committed_us;
        env.wal.values = vec![("insert_order", (ERASED_US - 1).to_string()), ("due_at", "1 day".to_owned())];
        env.commit(SCHEDULED, 1);
        env.windows();
        assert_eq!(env.rows(State::Scheduled), stored);
    }
}

#[test]
fn an_erasure_covers_the_redirected_replay_of_its_aggregate() {
    let mut env = TestEnv::new(|_| {});
    env.wal.commit_with(Vec::new(), Some(Command::replay_to_queue(1)));
    erase(&mut env, 1);
    env.start_session_at(Lsn(0));
    assert_eq!(env.run_for(SECOND, confirm), []);
}

#[test]
fn the_retry_request_of_an_earlier_release_does_not_wait_for_a_row_in_flight() {
    let (mut env, window) = in_flight(Stored::Released);
    env.request("retry", &[window.messages[0].position]);
    env.windows();
    assert_eq!(env.snapshot().in_flight_events, 0);
}

#[test]
fn a_scheduled_event_is_not_sent_early_after_the_clock_has_gone_back() {
    let mut env = TestEnv::new(|_| {});
    env.table.database.now_us = 30_000_000;
    env.commit(SCHEDULED, 4);
    assert_eq!(env.run_for(SECOND, confirm).len(), 1);
    env.table.database.now_us = 0;
    env.commit(SCHEDULED, 1);
    assert_eq!(env.run_for(7 * SECOND, confirm), []);
    assert_eq!(env.run_for(2 * SECOND, confirm).len(), 1);
}

#[test]
fn a_row_that_was_read_just_before_it_was_discarded_is_not_sent() {
    // The discard follows the commit of each transaction in turn, until the row is published before it.
    for earlier in 0.. {
        let mut env = TestEnv::new(|settings| settings.attempts = 1);
        env.commit(1, 1);
        env.answer_all(|_| RETURNED);
        env.decide_all(Action::Retry);
        env.stream();
        env.holds_tasks = true;
        let mut published = env.windows();
        for _ in 0..earlier {
            env.finish_task();
            published.extend(env.windows());
        }
        if !published.is_empty() {
            return;
        }
        let (id, task) = env.running.take().unwrap();
        let result = env.table.perform_task(&task, [Lsn(0); 2]);
        env.decide_all(Action::Discard);
        env.stream();
        assert!(env.windows().is_empty());
        env.relay.on_task_result(env.now(), id, Some(result));
        env.holds_tasks = false;
        assert_eq!(env.run_for(SECOND, confirm), [], "after {earlier} transactions");
    }
}

#[test]
fn no_event_overtakes_a_discarded_one_that_is_still_at_the_broker() {
    let (mut env, window) = in_flight(Stored::Released);
    env.commit_unmappable(2, 1);
    env.decide(Action::Discard, &[], &[window.messages[0].position]);
    // That is long enough for the rows to be counted again.
    env.run_for(11 * SECOND, confirm);
    env.wal.values = vec![("event_type", "other".to_owned())];
    env.commit_unread(1, 2);
    assert_eq!(env.run_for(SECOND, confirm), []);
    env.answer(&window, confirm, WindowEnd::Complete);
    assert_eq!(env.run_for(SECOND, confirm).len(), 1);
}
