//! Checks when the relay acts: it names the time of its next action, and it runs no task without a reason.

use std::collections::HashMap;
use std::mem::{Discriminant, discriminant};
use std::time::Duration;

use postrider_relay::quarantine::task::Task;
use postrider_relay::quarantine::{NewRow, RowCause, Scope};
use postrider_relay::{Broker, Output, Reason, Unrouted};

use super::World;
use super::ending::Ending;
use crate::settings::LANES;
use crate::settings::is_optional;

/// The tasks of the current session.
#[derive(Default)]
pub(super) struct TaskLog {
    /// The number of tasks that have been started.
    pub(super) started: u32,
    /// The first survey, which completes the index, has succeeded.
    is_index_loaded: bool,
    /// When the last task failed, if it has to be repeated.
    failed_at: Option<Duration>,
    /// When each kind of task that reads the whole table last started.
    scanned_at: HashMap<Discriminant<Task>, Duration>,
}

impl TaskLog {
    pub(super) fn on_result(&mut self, now: Duration, task: &Task, has_succeeded: bool) {
        self.is_index_loaded |= has_succeeded && matches!(task, Task::Survey(_));
        self.failed_at = (!has_succeeded && !matches!(task, Task::Prune { .. })).then_some(now);
    }

    pub(super) fn is_table_away(&self) -> bool {
        !self.is_index_loaded || self.failed_at.is_some()
    }
}

impl World {
    /// Lets time pass without input. A caller that slept until the relay's deadline must not have missed anything.
    pub(super) fn sleep(&mut self, pause: Duration) {
        self.run_outputs();
        let (until, deadline) = (self.now + pause, self.relay.deadline().unwrap_or(Duration::MAX));
        assert!(
            deadline >= self.now,
            "the deadline {deadline:?} has passed at {:?}, so the caller would spin",
            self.now
        );
        // The deadline does not cover a retry on an extra lane, because a result is then certain to arrive.
        let (windows, stalled) = self.broker.windows();
        let has_lane = windows - stalled < LANES;
        self.set_time(until.min(deadline.saturating_sub(Duration::from_micros(1))).max(self.now));
        while let Some(output) = self.relay.next_output(self.now()) {
            let has_deadline = match &output {
                Output::Task(_, task) => !matches!(
                    **task,
                    Task::Survey(_) | Task::Recount { .. } | Task::AutoRetry | Task::Prune { .. }
                ),
                Output::Publish(_) => has_lane,
                Output::Check(_) => true,
                _ => false,
            };
            assert!(!has_deadline, "{output:?} is due at {:?}, before the deadline {deadline:?}", self.now);
            self.execute(output);
        }
        self.set_time(until);
        self.run_outputs();
    }

    fn set_time(&mut self, now: Duration) {
        self.now = now;
        self.quarantine.table.database.now_us = self.now().unix_us;
        if self.has_current_commit_times {
            self.wal.now_us = self.now().unix_us;
        }
    }

    fn check_row(&self, row: &NewRow) {
        // A replayed copy has no key, because giving it up does not give up its event.
        assert_eq!(row.row_key.is_some(), self.marks_rows && row.replay.is_none(), "{row:?}");
        if row.cause.is_waiting() {
            return;
        }
        // The cause decides whether a row is retried automatically.
        let cause = match row.reason {
            Reason::Follower => RowCause::Follower,
            Reason::Unrouted | Reason::Unconfirmed | Reason::ChannelClosed => RowCause::Route,
            _ => RowCause::Message,
        };
        assert_eq!(row.cause, cause, "{row:?}");
        if row.reason == Reason::Unrouted && row.replay.is_none() {
            assert_eq!(row.scope == Scope::Event, self.settings.unrouted == Unrouted::Event, "{row:?}");
            let id = row.message.message_id.as_deref().expect("an unrouted message has an id");
            assert!(!is_optional(&self.settings, crate::wal::event(id)), "{row:?} needs no queue");
        }
    }

    /// Checks a task that the relay starts.
    pub(super) fn check_task(&mut self, task: &Task) {
        let (now, log) = (self.now, &mut self.tasks);
        log.started += 1;
        if let Some(failed_at) = log.failed_at {
            let backoff = self.settings.backoff;
            return assert!(
                now >= failed_at + backoff.first.mul_f64(1.0 - backoff.jitter),
                "{task:?} is repeated at once"
            );
        }
        if matches!(task, Task::Recount { .. } | Task::AutoRetry | Task::Prune { after: None, .. }) {
            let last = log.scanned_at.insert(discriminant(task), now);
            let is_due = last.is_none_or(|last| now >= last + Duration::from_secs(1));
            assert!(is_due, "{task:?} reads the whole table more than once a second");
        }
        let is_ending = matches!(self.ending, Some(Ending::Drain | Ending::Session));
        let is_useful = match task {
            Task::Page { .. } | Task::Read { .. } | Task::ReadDue { .. } => {
                !is_ending && matches!(self.broker.state(), Broker::Ready(_))
            }
            Task::Recount { expected, .. } => !is_ending && *expected > 0,
            Task::AutoRetry => self.settings.auto_retry,
            Task::Open { .. } | Task::Positions { .. } | Task::Survey(_) | Task::Prune { .. } => !is_ending,
            Task::Finish { delivered, failed, replays } => delivered.len() + failed.len() + replays.len() > 0,
            Task::Store(rows) => {
                for row in rows {
                    self.check_row(row);
                }
                true
            }
            Task::Refresh(_) | Task::Request { .. } | Task::Delivered(_) | Task::PutBack(..) => true,
        };
        assert!(is_useful, "{task:?} runs without a reason during {:?}", self.ending);
    }
}
