//! Windows, tasks and loaded rows have bounded sizes, but are large enough to be efficient.

use postrider_relay::quarantine::task::Task;
use postrider_relay::{Broker, Lsn, Verdict, Window, WindowEnd};

use super::env::{MS, READY, RETURNED, SECOND, TestEnv, confirm, nack};
use crate::settings::copies;
use crate::table::State;
use crate::table::decisions::Action;
use crate::wal::{Event, ROUTES, SCHEDULED};

const MIB: usize = 1 << 20;
/// Ten such events do not fill a mebibyte, and eleven do.
const LARGE: usize = 100_000;

fn sizes(windows: &[Window]) -> Vec<usize> {
    windows.iter().map(|window| window.messages.len()).collect()
}

fn stored_batches(env: &TestEnv) -> Vec<usize> {
    let rows = |task: &Task| if let Task::Store(rows) = task { Some(rows.len()) } else { None };
    env.tasks.iter().filter_map(|(_, task)| rows(task)).collect()
}

fn roomy() -> TestEnv {
    let mut env = TestEnv::with_spilling(1 << 40, |settings| {
        (settings.attempts, settings.burst_events, settings.in_flight_bytes) = (1, 0, 1 << 30);
    });
    env.table.reads_fully = true;
    env
}

#[test]
fn a_window_ends_after_a_mebibyte() {
    let mut env = roomy();
    env.wal.padding = LARGE;
    (0..25).for_each(|aggregate| env.commit(aggregate, 1));
    assert_eq!(sizes(&env.windows()), [11, 11, 3]);
}

#[test]
fn a_successor_ends_after_a_mebibyte() {
    let mut env = TestEnv::with_options(
        |options| options.pipelining = true,
        |settings| (settings.window_events, settings.events_per_key) = (16, 100),
    );
    (1..=16).for_each(|seq| env.commit(1, seq));
    env.wal.padding = LARGE;
    (17..=40).for_each(|seq| env.commit(1, seq));
    assert_eq!(sizes(&env.windows()), [16, 11]);
}

#[test]
fn an_event_counts_with_all_its_messages() {
    for (routes, least) in [(Vec::new(), 2000), (vec![copies()], 4000)] {
        let mut env = TestEnv::new(|settings| settings.mapping.further = routes);
        env.wal.padding = 2000;
        env.commit(1, 1);
        let bytes = env.snapshot().in_flight_bytes;
        assert!((least..least * 2).contains(&bytes), "{bytes}");
    }
}

#[test]
fn a_task_stores_a_limited_number_of_rows_and_bytes() {
    for (aggregate, padding, events, expected) in [
        (1, 0, 1100, [500, 500, 100].as_slice()),
        (1, LARGE, 50, &[42, 8]),
        (SCHEDULED, 0, 1100, &[1000, 100]),
        (SCHEDULED, LARGE, 50, &[42, 8]),
    ] {
        let mut env = roomy();
        env.wal.padding = padding;
        env.commit_all((1..=events).map(|seq| (aggregate, seq)));
        env.stream();
        env.answer_all(|_| RETURNED);
        assert_eq!(stored_batches(&env), expected);
    }
}

/// Returns the rows and the bytes that the relay loads while the broker answers nothing.
fn load(env: &mut TestEnv) -> (usize, usize) {
    env.relay.on_broker_state(env.now(), Broker::Down);
    env.run_for(40 * SECOND, nack);
    env.tasks.clear();
    env.relay.on_broker_state(env.now(), READY);
    env.windows();
    (env.snapshot().aggregates, env.snapshot().memory_bytes)
}

#[test]
fn the_rows_in_memory_are_bounded_but_fill_several_windows() {
    // The limits are checked before each read, which can add another 512 rows or another mebibyte.
    for (state, rows, mebibytes) in [
        (State::Parked, 512..=512, 1..2),
        (State::Waiting, 513..=1024, 1..3),
        (State::Scheduled, 1025..=1536, 2..4),
    ] {
        for (padding, events) in [(0, 1700), (LARGE, 50)] {
            let mut env = TestEnv::with_spilling(1 << 40, |settings| {
                (settings.attempts, settings.burst_events, settings.in_flight_events) = (1, 0, 40);
            });
            (env.table.reads_fully, env.wal.padding) = (true, padding);
            let event = |number| {
                if state == State::Scheduled { (SCHEDULED, number) } else { (number * ROUTES + 1, 1) }
            };
            env.commit_all((1..=events).map(event));
            env.run_for(2 * SECOND, |_| if state == State::Parked { RETURNED } else { Verdict::Nacked });
            assert!(env.rows(state) + 40 > events as usize, "{state:?}: {}", env.rows(state));
            if state == State::Parked {
                env.decide_all(Action::Retry);
            }
            env.start_session_at(Lsn(env.wal.end));
            let (loaded, bytes) = load(&mut env);
            let is_bounded =
                if padding == 0 { rows.contains(&loaded) } else { mebibytes.contains(&(bytes / MIB)) };
            assert!(is_bounded, "{state:?}: {loaded} rows in {bytes} bytes");
        }
    }
}

#[test]
fn memory_is_released_once_stored_rows_are_delivered() {
    let mut env = roomy();
    env.wal.padding = LARGE;
    env.commit_all((1..=30).flat_map(|seq| [(1, seq), (SCHEDULED, seq)]));
    env.run_for(100 * MS, |_| RETURNED);
    env.decide_all(Action::Retry);
    assert_eq!(env.run_for(40 * SECOND, confirm).len(), 60);
    assert!(env.snapshot().memory_bytes < 1000, "{:?}", env.snapshot());
}

#[test]
fn delivered_rows_are_deleted_together_and_within_a_tenth_of_a_second() {
    let mut env = TestEnv::with_spilling(1 << 30, |settings| settings.in_flight_events = 8);
    env.table.reads_fully = true;
    (1..=8).for_each(|seq| env.commit(1, seq));
    env.run_for(50 * MS, nack);
    env.advance(SECOND);
    for _ in 0..3 {
        let window = env.windows().remove(0);
        env.answer(&window, confirm, WindowEnd::Complete);
    }
    env.windows();
    assert_eq!(env.rows(State::Waiting), 8);
    env.advance(100 * MS);
    env.windows();
    assert_eq!(env.rows(State::Waiting), 5);
}

#[test]
fn the_memory_figure_keeps_counting_the_rows_that_remain_loaded() {
    for aggregate in [1, SCHEDULED] {
        let mut env = roomy();
        (env.wal.padding, env.table.database.now_us) = (LARGE, 60_000_000);
        env.commit_all([(aggregate, 1), (aggregate + ROUTES * u32::from(aggregate == 1), 2)]);
        env.stream();
        if aggregate == 1 {
            env.answer_all(|_| RETURNED);
            env.decide_all(Action::Retry);
            env.stream();
        }
        let window = env.windows().remove(0);
        let first_only = |event: Event| if event.seq == 1 { Verdict::Confirmed } else { Verdict::Unanswered };
        env.answer(&window, first_only, WindowEnd::Stalled);
        env.windows();
        assert_eq!(env.snapshot().memory_bytes / LARGE, 1, "{aggregate}");
    }
}
