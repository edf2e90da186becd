//! A replay is counted for its command, can be cancelled, and does not hold up live events.

use postrider_relay::quarantine::RowCause;
use postrider_relay::quarantine::Scope;
use postrider_relay::quarantine::task::RequestRow;
use postrider_relay::{QuarantineScope, Verdict, WindowEnd};

use super::env::{MS, RETURNED, SECOND, TestEnv, confirm, nack};
use crate::settings::copies;
use crate::table::State;
use crate::wal::{Command, Event};

const REPLAY: u32 = 1;

fn replay(env: &mut TestEnv, events: impl IntoIterator<Item = (u32, u32)>) {
    for (aggregate, seq) in events {
        env.wal.commit_with(
            Vec::new(),
            Some(Command::replay(seq + 1, REPLAY, Event { aggregate, seq, poison: false })),
        );
    }
}

fn cancel(env: &mut TestEnv) {
    let (verb, argument) =
        ("cancel_replay", format!(r#"{{"slot": "postrider", "from": {REPLAY}, "to": {REPLAY}}}"#));
    let request =
        RequestRow { id: 999, verb: verb.to_owned(), argument: argument.clone(), by: "ada".to_owned() };
    env.table.database.requests.push(request);
    env.wal.commit_with(Vec::new(), Some(Command { id: 999, verb, argument }));
}

/// The numbers of finished and of unrouted events, as the command reads them.
fn progress(env: &TestEnv) -> (u64, u64) {
    env.table
        .database
        .replays
        .iter()
        .fold((0, 0), |(done, unrouted), one| (done + one.done, unrouted + one.unrouted))
}

#[test]
fn an_event_with_two_messages_is_counted_once_and_is_unrouted_if_its_first_message_is() {
    for (first, second, unrouted) in
        [(RETURNED, RETURNED, 1), (RETURNED, Verdict::Confirmed, 1), (Verdict::Confirmed, RETURNED, 0)]
    {
        let mut env = TestEnv::new(|settings| settings.mapping.further = vec![copies()]);
        replay(&mut env, [(1, 1)]);
        env.stream();
        for verdict in [first, second] {
            let window = env.windows().remove(0);
            env.answer(&window, |_| verdict, WindowEnd::Complete);
        }
        env.windows();
        assert_eq!((progress(&env), env.snapshot().bad_routes), ((1, unrouted), 0));
    }
}

#[test]
fn an_unrouted_replay_does_not_wait_for_a_binding_as_live_events_do() {
    let mut env = TestEnv::new(|_| {});
    env.commit(1, 1);
    env.answer_all(|_| RETURNED);
    replay(&mut env, [(6, 1)]);
    env.run_for(10 * MS, |_| RETURNED);
    assert_eq!(progress(&env), (1, 1));
}

#[test]
fn a_failed_copy_blocks_only_a_redirected_replay_and_is_held_only_under_halt() {
    for (scope, is_redirected, expected) in [
        (QuarantineScope::Key, false, Some(Scope::Event)),
        (QuarantineScope::Key, true, Some(Scope::Key)),
        (QuarantineScope::Halt, false, None),
    ] {
        let mut env = TestEnv::new(|settings| (settings.scope, settings.burst_events) = (scope, 1));
        if scope != QuarantineScope::Halt {
            env.commit_unmappable(2, 1);
            env.windows();
            env.table.rows.clear();
        }
        if is_redirected {
            env.wal.commit_with(Vec::new(), Some(Command::replay_to_queue(1)));
        } else {
            replay(&mut env, [(1, 1)]);
        }
        env.stream();
        let window = env.windows().remove(0);
        env.answer(
            &window,
            |_| Verdict::Unanswered,
            WindowEnd::ChannelClosed { code: 406, text: String::new() },
        );
        env.windows();
        assert_eq!(
            env.table.rows.values().next().map(|row| row.scope),
            expected,
            "{scope:?}, {is_redirected}"
        );
    }
}

#[test]
fn a_cancellation_ends_the_wait_for_a_full_queue_at_once() {
    for in_flight_events in [8, 100] {
        let mut env = TestEnv::new(|settings| settings.in_flight_events = in_flight_events);
        replay(&mut env, (1..=20).map(|seq| (1, seq)));
        env.run_for(60 * SECOND + 100 * MS, nack);
        assert_eq!(
            env.rows(State::Waiting) > 0,
            in_flight_events == 8,
            "a replay is spilled without a spill limit"
        );
        cancel(&mut env);
        assert_eq!(env.run_for(200 * MS, nack), []);
        assert_eq!((progress(&env), env.table.rows.len(), env.snapshot().in_flight_events), ((20, 0), 0, 0));
    }
}

#[test]
fn a_replay_that_is_cancelled_between_two_attempts_is_not_sent() {
    let mut env = TestEnv::new(|_| {});
    replay(&mut env, [(1, 1), (1, 2)]);
    env.stream();
    let window = env.windows().remove(0);
    cancel(&mut env);
    env.stream();
    env.windows();
    env.answer(&window, confirm, WindowEnd::Complete);
    assert_eq!(env.answer_all(confirm), []);
    assert_eq!(progress(&env), (2, 0));
}

#[test]
fn a_replay_into_a_full_queue_does_not_stop_live_events() {
    let mut env = TestEnv::new(|settings| settings.in_flight_events = 8);
    (1..=20).for_each(|number| env.wal.commit_with(Vec::new(), Some(Command::replay_to_queue(100 + number))));
    env.commit_unread(2, 1);
    let sent = env
        .run_for(2 * SECOND, |event| if event.aggregate == 2 { Verdict::Confirmed } else { Verdict::Nacked });
    assert!(sent.iter().any(|(_, event)| event.aggregate == 2));
    assert!(env.table.rows.values().all(|row| row.cause == Some(RowCause::Replay)));
}

#[test]
fn a_live_event_is_not_spilled_past_the_limit_behind_a_replay() {
    let mut env = TestEnv::new(|settings| settings.in_flight_events = 8);
    replay(&mut env, (1..=10).map(|seq| (1, seq)));
    env.commit_unread(1, 11);
    replay(&mut env, [(1, 12)]);
    env.commit_all((1..=6).map(|seq| (6, seq)));
    env.run_for(2 * SECOND, nack);
    assert!(
        env.table.rows.values().all(|row| row.replay.is_some() && row.event.seq <= 10),
        "{:?}",
        env.table.rows
    );
    let sent = env.run_for(10 * SECOND, confirm);
    assert!(
        sent.iter().filter(|(_, event)| event.aggregate == 1).map(|(_, event)| event.seq).eq(1..=12),
        "{sent:?}"
    );
}
