//! Windows, transactions and loaded rows have bounded sizes, but are large enough to be efficient.

use postrider_relay::{Broker, Lsn, Verdict, Window, WindowEnd};

use super::env::{MS, READY, RETURNED, SECOND, TestEnv, confirm, nack};
use crate::settings::copies;
use crate::table::State;
use crate::table::decisions::Action;
use crate::wal::{Event, ROUTES, SCHEDULED};

const MIB: usize = 1 << 20;
const LARGE: usize = 100_000;

/// Checks that batches of `total` events have at most `most` each, and a quarter of that on average.
fn assert_batched(sizes: &[usize], total: usize, most: usize) {
    assert_eq!(sizes.iter().sum::<usize>(), total);
    assert!(sizes.iter().all(|size| *size <= most) && sizes.len() * most <= 4 * total, "{sizes:?}");
}

fn sizes(windows: &[Window]) -> Vec<usize> {
    windows.iter().map(|window| window.messages.len()).collect()
}

fn roomy() -> TestEnv {
    let mut env = TestEnv::with_spilling(1 << 40, |settings| {
        (settings.attempts, settings.burst_events, settings.in_flight_bytes) = (1, 0, 1 << 30);
    });
    env.table.reads_fully = true;
    env
}

#[test]
fn large_events_are_spread_over_several_windows() {
    let mut env = roomy();
    env.wal.padding = LARGE;
    (0..50).for_each(|aggregate| env.commit(aggregate, 1));
    assert_batched(&sizes(&env.windows()), 50, 2 * MIB / LARGE);
}

#[test]
fn a_successor_is_bounded_like_any_window() {
    let mut env = TestEnv::new(|settings| (settings.window_events, settings.events_per_key) = (32, 100));
    (1..=32).for_each(|seq| env.commit(1, seq));
    env.wal.padding = LARGE;
    (33..=70).for_each(|seq| env.commit(1, seq));
    let successor = sizes(&env.windows())[1];
    assert!((2..=2 * MIB / LARGE).contains(&successor), "{successor}");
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
fn a_transaction_stores_many_rows_but_a_bounded_number_and_size() {
    for aggregate in [1, SCHEDULED] {
        for (padding, events, most) in [(0, 3000, 2000), (LARGE, 120, 8 * MIB / LARGE)] {
            let mut env = roomy();
            (env.wal.padding, env.holds_tasks) = (padding, true);
            env.commit_all((1..=events).map(|seq| (aggregate, seq)));
            env.stream();
            env.answer_all(|_| RETURNED);
            let mut batches = Vec::new();
            while env.running.is_some() {
                let before = env.table.rows.len();
                env.finish_task();
                batches.extend(Some(env.table.rows.len() - before).filter(|rows| *rows > 0));
                env.windows();
            }
            assert_batched(&batches, events as usize, most);
        }
    }
}

/// Returns the rows and the bytes that the relay loads while the broker answers nothing.
fn load(env: &mut TestEnv) -> (usize, usize) {
    env.relay.on_broker_state(env.now(), Broker::Down);
    env.run_for(40 * SECOND, nack);
    env.relay.on_broker_state(env.now(), READY);
    env.windows();
    (env.snapshot().aggregates, env.snapshot().memory_bytes)
}

#[test]
fn the_rows_in_memory_are_bounded_but_fill_several_windows() {
    for state in [State::Parked, State::Waiting, State::Scheduled] {
        for (padding, events) in [(0, 2400), (LARGE, 100)] {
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
            let is_bounded = if padding == 0 {
                (256..=2000).contains(&loaded)
            } else {
                (MIB / 2..6 * MIB).contains(&bytes)
            };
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
fn delivered_rows_are_deleted_together_and_within_a_second() {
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
    env.advance(SECOND);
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
