//! The pause in which `postrider consumers start` binds a queue.

use postrider_relay::WindowEnd;
use postrider_relay::quarantine::task::RequestRow;

use super::env::{MS, SECOND, TestEnv, confirm};
use crate::wal::{Command, SCHEDULED};

fn request_pause(env: &mut TestEnv, slot: &str, ms: u64) {
    let argument = format!(r#"{{"slot": "{slot}", "ms": {ms}}}"#);
    env.wal.commit_with(Vec::new(), Some(Command { id: 7, verb: "pause", argument }));
}

/// The count that the command reads.
fn count(env: &TestEnv) -> u64 {
    env.table.database.replays.iter().map(|progress| progress.done).sum()
}

#[test]
fn a_pause_sends_the_earlier_events_and_delays_the_later_ones_until_it_ends() {
    let mut env = TestEnv::new(|_| {});
    env.commit_unread(1, 1);
    request_pause(&mut env, "postrider", 2000);
    env.commit_unread(1, 2);
    assert_eq!((env.run_for(1900 * MS, confirm).len(), count(&env)), (1, 1));
    assert_eq!((env.run_for(200 * MS, confirm).len(), count(&env)), (1, 2));
}

#[test]
fn a_pause_is_reported_only_once_no_confirm_is_awaited() {
    let mut env = TestEnv::new(|_| {});
    env.commit(1, 1);
    let window = env.windows().remove(0);
    request_pause(&mut env, "postrider", 2000);
    env.run_for(SECOND, confirm);
    assert_eq!(count(&env), 0);
    env.answer(&window, confirm, WindowEnd::Complete);
    env.run_for(10 * MS, confirm);
    assert_eq!(count(&env), 1);
}

#[test]
fn a_pause_ends_soon_after_it_is_cancelled() {
    let mut env = TestEnv::new(|_| {});
    request_pause(&mut env, "postrider", 4000);
    env.commit_unread(1, 1);
    assert_eq!((env.run_for(SECOND, confirm).len(), count(&env)), (0, 1));
    let argument = r#"{"slot": "postrider", "from": 7, "to": 7}"#.to_owned();
    let request = RequestRow { id: 8, verb: "cancel_replay".to_owned(), argument, by: "ada".to_owned() };
    env.table.database.requests.push(request);
    assert_eq!((env.run_for(100 * MS, confirm).len(), count(&env)), (1, 2));
}

#[test]
fn a_timer_that_falls_due_waits_for_the_end_of_a_pause() {
    let mut env = TestEnv::new(|_| {});
    env.commit_unread(SCHEDULED, 1);
    request_pause(&mut env, "postrider", 30_000);
    env.run_for(200 * MS, confirm);
    env.table.database.now_us += 3_600_000_000;
    assert_eq!(env.run_for(29 * SECOND, confirm).len(), 0);
    assert_eq!(env.run_for(2 * SECOND, confirm).len(), 1);
}

#[test]
fn a_new_session_repeats_an_unfinished_pause() {
    let mut env = TestEnv::new(|_| {});
    request_pause(&mut env, "postrider", 2000);
    env.commit_unread(1, 1);
    env.run_for(SECOND, confirm);
    env.start_session_at(env.reported.unwrap_or_default());
    assert_eq!((env.run_for(1900 * MS, confirm).len(), count(&env)), (0, 2));
    assert_eq!(env.run_for(200 * MS, confirm).len(), 1);
}

#[test]
fn a_pause_is_limited_and_concerns_only_its_own_relay() {
    for (slot, wait) in [("other", MS), ("postrider", 31 * SECOND)] {
        let mut env = TestEnv::new(|_| {});
        request_pause(&mut env, slot, u64::MAX);
        env.commit_unread(1, 1);
        assert_eq!(env.run_for(wait, confirm).len(), 1, "{slot}");
    }
}
