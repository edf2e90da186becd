//! Schedules [`Task::Recount`], which notices quarantine rows that were deleted with SQL.

use std::time::Duration;

use crate::quarantine::task::Task;

const INTERVAL: Duration = Duration::from_secs(10);
/// Counting a large quarantine delays other tasks, so it is followed by a pause of this many times its duration.
const PAUSE_FACTOR: u32 = 100;

/// The timer of the counts. It needs no deadline, because the relay is polled at least once per slot check.
#[derive(Debug, Default)]
pub(crate) struct Recount {
    /// `None` while the quarantine is empty.
    due: Option<Duration>,
    started: Duration,
}

impl Recount {
    /// Returns the task if it is due. `expected` is the number of rows that the relay knows of, after the
    /// decision `last_decision`.
    pub(crate) fn next_task(&mut self, now: Duration, expected: u64, last_decision: i64) -> Option<Task> {
        if expected == 0 {
            self.due = None;
            return None;
        }
        if *self.due.get_or_insert(now + INTERVAL) > now {
            return None;
        }
        self.started = now;
        Some(Task::Recount { expected, last_decision })
    }

    pub(crate) fn finish(&mut self, now: Duration) {
        self.due = Some(now + INTERVAL.max(now.saturating_sub(self.started) * PAUSE_FACTOR));
    }
}
