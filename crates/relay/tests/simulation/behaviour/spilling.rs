//! Which aggregates are spilled when the buffer is nearly full.

use postrider_relay::{Lsn, Settings, Verdict, Window, WindowEnd};

use super::env::{MS, SECOND, TestEnv, confirm, nack};
use crate::table::State;
use crate::waiting::ROW_BYTES;
use crate::wal::{Command, Event, ROUTES, SCHEDULED};

fn spilled(env: &TestEnv) -> Vec<u32> {
    let rows = env.table.rows.values().filter(|row| row.state == State::Waiting);
    let mut aggregates: Vec<_> = rows.map(|row| row.event.aggregate).collect();
    aggregates.dedup();
    aggregates
}

/// Aggregate 1 fills most of a buffer of 640 events and 1 MiB. The first event of each aggregate is in flight.
fn nearly_full(others: &[(u32, u32, usize)], change: impl FnOnce(&mut Settings)) -> (TestEnv, Vec<Window>) {
    let mut env = TestEnv::with_spilling(1 << 30, |settings| {
        settings.in_flight_events = 640;
        change(settings);
    });
    for &(aggregate, events, padding) in [(1, 490, 0)].iter().chain(others) {
        env.wal.padding = padding;
        (1..=events).for_each(|seq| env.commit(aggregate, seq));
    }
    env.wal.padding = 0;
    let windows = env.windows();
    (env, windows)
}

fn confirm_and_store(env: &mut TestEnv, windows: &[Window]) {
    env.windows();
    for window in windows {
        env.answer(window, confirm, WindowEnd::Complete);
    }
    env.windows();
}

#[test]
fn aggregates_with_many_or_large_queued_events_are_spilled_once_delivery_has_proved_slow() {
    for (waited, expected) in [(30 * MS, [].as_slice()), (SECOND, &[1, 2, 4])] {
        let others = [(2, 40, 0), (3, 6, 0), (4, 8, 10_000), (5, 2, 50_000)];
        let (mut env, windows) = nearly_full(&others, |_| {});
        env.advance(waited);
        confirm_and_store(&mut env, &windows);
        assert_eq!(spilled(&env), expected);
    }
}

#[test]
fn a_busy_aggregate_stays_in_memory_only_while_the_broker_confirms_quickly() {
    for (confirms, expected) in [([3000, 3000], [].as_slice()), ([3000, 200], &[1])] {
        let (mut env, windows) = nearly_full(&[], |_| {});
        for confirms in confirms {
            env.commit_all((10..10 + confirms).map(|aggregate| (aggregate, 1)));
            env.stream();
            env.answer_all(confirm);
            env.advance(100 * MS);
            env.windows();
        }
        confirm_and_store(&mut env, &windows);
        assert_eq!(spilled(&env), expected);
    }
}

#[test]
fn a_busy_aggregate_stays_in_memory_while_the_rate_limit_is_what_holds_events_back() {
    for (others, expected) in [([(2, 1, 0)].as_slice(), [].as_slice()), (&[], &[1])] {
        let (mut env, windows) = nearly_full(others, |settings| settings.events_per_second = 1);
        env.advance(100 * MS);
        confirm_and_store(&mut env, &windows);
        assert_eq!(spilled(&env), expected);
    }
}

#[test]
fn the_aggregates_that_wait_for_a_full_queue_are_spilled_when_the_buffer_fills_later() {
    let mut env = TestEnv::with_spilling(1 << 30, |settings| settings.in_flight_events = 40);
    env.commit_all((0..20).map(|number| (number * ROUTES + 1, 1)));
    env.run_for(SECOND, nack);
    env.commit_all((0..20).map(|number| (number * ROUTES + 1, 2)));
    env.run_for(40 * MS, nack);
    assert_eq!(env.rows(State::Waiting), 40);
}

#[test]
fn the_repeated_events_of_a_parked_aggregate_are_not_spilled() {
    let mut env = TestEnv::with_spilling(1 << 30, |settings| settings.in_flight_events = 8);
    env.commit_all((1..=5).map(|seq| (1, seq)));
    env.run_for(MS, confirm);
    env.commit_unmappable(1, 6);
    env.windows();
    env.commit_all([(2, 1), (2, 2)]);
    env.start_session_at(Lsn(0));
    env.run_for(SECOND, nack);
    assert_eq!(spilled(&env), [2]);
}

#[test]
fn an_aggregate_that_finds_no_room_goes_back_to_memory_and_the_others_keep_their_order() {
    let mut env = TestEnv::with_spilling(2 * ROW_BYTES, |settings| settings.in_flight_events = 16);
    env.commit_all((1..=10).map(|seq| (1, seq)).chain([(2, 1), (2, 2)]));
    env.run_for(100 * MS, nack);
    let first_is_full =
        |event: Event| if event.aggregate == 1 { Verdict::Nacked } else { Verdict::Confirmed };
    env.run_for(2 * SECOND, first_is_full);
    assert_eq!((spilled(&env), env.snapshot().counters.published), (vec![1], 2));
    env.commit_unread(1, 11);
    assert!(env.run_for(10 * SECOND, confirm).iter().map(|(_, event)| event.seq).eq(1..=11));
    assert_eq!(env.relay.waiting().spilled_aggregates, 0);
}

#[test]
fn neither_scheduled_nor_spilled_events_wait_for_a_backlog_of_the_others_to_be_stored() {
    let mut env = TestEnv::with_spilling(1 << 30, |settings| {
        (settings.in_flight_events, settings.in_flight_bytes) = (6000, 1 << 30);
    });
    env.commit(1, 1);
    env.answer_all(nack);
    env.commit_all((2..=3000).flat_map(|seq| [(1, seq), (SCHEDULED, seq)]));
    env.stream();
    env.holds_tasks = true;
    env.finish_tasks_while(|env| env.table.rows.len() < 2000);
    let stored = [State::Waiting, State::Scheduled].map(|state| env.rows(state));
    assert!(stored.iter().all(|rows| *rows >= 500), "{stored:?}");
}

#[test]
fn a_rejected_event_is_not_sent_again_while_it_waits_for_its_task() {
    let mut env = TestEnv::with_spilling(1 << 30, |settings| settings.in_flight_events = 4);
    env.holds_tasks = true;
    env.commit_all([(SCHEDULED, 1), (1, 1), (1, 2)]);
    assert_eq!(env.run_for(SECOND, nack).len(), 1);
}

#[test]
fn a_live_event_keeps_its_backoff_while_only_a_replay_may_be_spilled() {
    let mut env = TestEnv::new(|settings| settings.in_flight_events = 4);
    env.wal.commit_with(Vec::new(), Some(Command::replay_to_queue(2)));
    env.stream();
    assert_eq!(env.windows().len(), 1);
    env.commit_all([(1, 1), (1, 2)]);
    assert_eq!(env.run_for(SECOND, nack).len(), 4);
}
