//! A blocked aggregate or route delays only itself, whether its events are live, spilled, retried or replayed.

use std::cell::Cell;
use std::time::Duration;

use postrider_relay::{Position, QuarantineScope, Settings, Unrouted, Verdict, WindowEnd};

use super::env::{RETURNED, TestEnv, events};
use super::waiting::{STEP, full_queue, run};
use crate::settings::copies;
use crate::table::State;
use crate::wal::{Command, Event, ROUTES, SCHEDULED, route};

/// More rows than one page of a retry holds.
const ROWS: u32 = 600;

/// Parks `ROWS` events of `aggregates` aggregates on route 1, and then one event of aggregate 2.
fn with_parked_rows(aggregates: u32, change: impl FnOnce(&mut Settings)) -> TestEnv {
    let mut env = TestEnv::new(|settings| {
        (settings.attempts, settings.burst_events) = (1, 0);
        change(settings);
    });
    (0..ROWS).for_each(|n| env.commit(n % aggregates * ROUTES + 1, n / aggregates + 1));
    env.commit(2, 1);
    run(&mut env, 5, |_| RETURNED);
    assert_eq!(count(&env, State::Parked), ROWS + 1);
    env
}

fn count(env: &TestEnv, state: State) -> u32 {
    env.table.rows.values().map(|row| u32::from(row.state == state)).sum()
}

fn positions(env: &TestEnv, on_route: u32) -> Vec<Position> {
    env.table.rows.iter().filter(|(_, row)| route(row.event) == on_route).map(|(at, _)| *at).collect()
}

fn assert_each_once_in_order(mut confirmed: Vec<(u32, u32)>, aggregates: u32, events: u32) {
    confirmed.sort_by_key(|(aggregate, _)| *aggregate);
    let of_aggregate = |n| (1..=events / aggregates).map(move |seq| (n * ROUTES + 1, seq));
    assert_eq!(confirmed, (0..aggregates).flat_map(of_aggregate).collect::<Vec<_>>());
}

#[test]
fn a_retry_into_a_full_queue_does_not_block_other_retries() {
    for (aggregates, unrouted) in
        [(1, Unrouted::Key), (20, Unrouted::Key), (ROWS, Unrouted::Key), (ROWS, Unrouted::Event)]
    {
        let mut env = with_parked_rows(aggregates, |settings| settings.unrouted = unrouted);
        env.request("retry", &positions(&env, 1));
        run(&mut env, 20, full_queue);
        env.request("retry", &positions(&env, 2));
        assert_eq!(run(&mut env, 5, full_queue), [(2, 1)], "{aggregates} aggregates, {unrouted:?}");
        env.advance(Duration::from_secs(40));
        assert_each_once_in_order(run(&mut env, 700, |_| Verdict::Confirmed), aggregates, ROWS);
        assert_eq!(count(&env, State::Delivered), ROWS + 1);
    }
}

#[test]
fn a_retry_that_uses_up_its_attempts_does_not_block_other_retries() {
    let mut env = with_parked_rows(1, |_| {});
    // A new relay does not know that the route has failed.
    env.restart(|settings| settings.attempts = 6);
    env.request("retry", &positions(&env, 1));
    env.request("retry", &positions(&env, 2));
    let unbound = |event| if route(event) == 1 { RETURNED } else { Verdict::Confirmed };
    assert_eq!(run(&mut env, 5, unbound), [(2, 1)]);
    run(&mut env, 400, unbound);
    assert_eq!((count(&env, State::Parked), count(&env, State::Released)), (ROWS, 0));
}

#[test]
fn a_deferred_retry_can_be_parked_and_retried_again() {
    let mut env = with_parked_rows(1, |_| {});
    let rows = positions(&env, 1);
    env.request("retry", &rows[..1]);
    run(&mut env, 600, full_queue);
    env.request("park", &rows[..1]);
    run(&mut env, 2, full_queue);
    assert_eq!(count(&env, State::Released), 0);
    env.request("retry", &rows[..1]);
    assert_eq!(run(&mut env, 1, |_| Verdict::Confirmed), [(1, 1)]);
}

#[test]
fn a_deferred_retry_does_not_repeat_the_messages_that_were_delivered() {
    let mut env = with_parked_rows(1, |settings| settings.mapping.further = vec![copies()]);
    env.request("retry", &positions(&env, 1));
    let mut exchanges = Vec::new();
    for _ in 0..100 {
        env.advance(STEP);
        for window in env.windows() {
            let verdict = if exchanges.is_empty() { Verdict::Confirmed } else { Verdict::Nacked };
            exchanges.push(window.messages[0].exchange.to_string());
            env.answer(&window, |_| verdict, WindowEnd::Complete);
        }
    }
    assert!(exchanges.len() > 3 && exchanges[1..].iter().all(|name| name == "copies"), "{exchanges:?}");
}

/// Each attempt is a copy in the other queues of the route.
#[test]
fn a_slowly_drained_queue_causes_few_attempts() {
    const EVENTS: u32 = 1000;
    for (spill_bytes, aggregates, drained_per_step) in [0, 1 << 30]
        .into_iter()
        .flat_map(|bytes| [(bytes, 10, 1), (bytes, 100, 1), (bytes, 100, 10), (bytes, EVENTS, 2)])
    {
        let mut env = TestEnv::with_spilling(spill_bytes, |settings| settings.in_flight_events = 200);
        (0..EVENTS).for_each(|n| env.commit_unread(n % aggregates * ROUTES + 1, n / aggregates + 1));
        let (room, mut confirmed, mut attempts) = (Cell::new(0), Vec::new(), 0);
        while confirmed.len() < EVENTS as usize {
            assert!(env.now < STEP * 3 * EVENTS / drained_per_step, "the queue is not kept full");
            env.advance(STEP);
            room.set((room.get() + drained_per_step).min(100));
            while env.relay.accepting()
                && let Some(frame) = env.walsender.next(&env.wal)
            {
                env.relay.on_frame(env.now(), frame).unwrap();
            }
            let verdicts = std::cell::RefCell::new(Vec::new());
            let sent = env.answer_all(|_| {
                let has_room = room.replace(room.get().saturating_sub(1)) > 0;
                verdicts.borrow_mut().push(has_room);
                if has_room { Verdict::Confirmed } else { Verdict::Nacked }
            });
            attempts += sent.len();
            let accepted = sent.iter().zip(verdicts.take()).filter(|(_, has_room)| *has_room);
            confirmed.extend(accepted.map(|(event, _)| (event.aggregate, event.seq)));
        }
        println!(
            "{attempts} attempts: {spill_bytes} bytes, {aggregates} aggregates, {drained_per_step} per step"
        );
        assert!(attempts < 3 * EVENTS as usize);
        assert_each_once_in_order(confirmed, aggregates, EVENTS);
    }
}

#[test]
fn a_rejected_message_does_not_delay_other_aggregates_of_its_route() {
    let mut env = TestEnv::new(|_| {});
    let too_large = |event: Event| if event.aggregate == 1 { Verdict::Nacked } else { Verdict::Confirmed };
    env.commit(1, 1);
    for seq in 1..=200 {
        env.commit(1 + ROUTES, seq);
        assert_eq!(run(&mut env, 1, too_large), [(1 + ROUTES, seq)]);
    }
}

#[test]
fn a_refused_replay_is_quarantined_at_once() {
    for scope in [QuarantineScope::Key, QuarantineScope::Halt] {
        let mut env = TestEnv::new(|settings| settings.scope = scope);
        (100..200)
            .for_each(|aggregate| env.wal.commit_with(Vec::new(), Some(Command::replay_to_queue(aggregate))));
        env.stream();
        let [probe] = &env.windows()[..] else { panic!("expected one probe") };
        let refused = WindowEnd::ChannelClosed { code: 403, text: "ACCESS_REFUSED".to_owned() };
        env.answer(probe, |_| Verdict::Unanswered, refused);
        env.commit(1, 1);
        assert_eq!(run(&mut env, 1, |_| Verdict::Confirmed), [(1, 1)]);
        assert_eq!(count(&env, State::Parked), 100);
        run(&mut env, 40, |_| Verdict::Confirmed);
        assert_eq!(env.reported.map(|lsn| lsn.0), Some(env.wal.end));

        // The permission has been granted.
        env.wal.commit_with(Vec::new(), Some(Command::replay_to_queue(200)));
        assert_eq!(run(&mut env, 2, |_| Verdict::Confirmed), [(200, 1)]);
    }
}

#[test]
fn a_discard_drops_the_loaded_copy_of_an_erased_row() {
    let mut env = TestEnv::new(|_| {});
    env.table.database.now_us = i64::from(u32::MAX);
    env.commit(SCHEDULED, 1);
    let [window] = &env.windows()[..] else { panic!("expected the due event") };
    assert_eq!(events(window), [(SCHEDULED, 1)]);
    env.relay.on_broker_state(env.now(), postrider_relay::Broker::Down);
    let (&position, row) = env.table.rows.iter_mut().next().unwrap();
    row.state = State::Discarded;
    env.request("discard", &[position]);
    assert!(env.windows().is_empty());
    env.relay.on_broker_state(env.now(), super::env::READY);
    assert_eq!(run(&mut env, 100, |_| Verdict::Confirmed), []);
    assert_eq!(env.relay.waiting().scheduled_events, 0);
}

#[test]
fn a_spilled_aggregate_continues_when_its_rejected_event_is_erased() {
    let mut env = TestEnv::with_spilling(1 << 30, |settings| settings.in_flight_events = 4);
    (1..=4).for_each(|seq| env.commit_unread(1, seq));
    let first_is_rejected = |event: Event| if event.seq == 1 { Verdict::Nacked } else { Verdict::Confirmed };
    assert_eq!(run(&mut env, 1200, first_is_rejected), []);
    let (&position, row) = env.table.rows.iter_mut().next().unwrap();
    assert_eq!(std::mem::replace(&mut row.state, State::Discarded), State::Waiting);
    env.request("discard", &[position]);
    assert_eq!(run(&mut env, 10, first_is_rejected), [(1, 2), (1, 3), (1, 4)]);
}
