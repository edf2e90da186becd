//! What the watchdog knows about one transaction. Times are on the watchdog's [`Clock`].

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use super::judge::{Phase, Seen, Waiting};

/// The sum of the watchdog's ticks, which does not advance while the process itself is stalled.
#[derive(Debug, Default)]
pub(super) struct Clock {
    pub(super) now: Duration,
    /// How often the database has answered the loop.
    pub(super) answers: u64,
    pub(super) answered_at: Duration,
}

/// A period without a sign of life. Each sign starts a new one, which makes the observations on their way void.
#[derive(Debug, Default)]
pub(super) struct Wait {
    pub(super) ordinal: u64,
    pub(super) since: Duration,
    /// The last two observations.
    pub(super) seen: Vec<Seen>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Work,
    Heartbeat,
}

#[derive(Debug)]
pub(super) struct Watch {
    pub(super) purpose: Purpose,
    pub(super) phase: Phase,
    pub(super) waiting: Waiting,
    pub(super) wait: Wait,
    pub(super) started: Duration,
    /// The clock's number of answers at the start.
    pub(super) earlier_answers: u64,
    pub(super) is_connected: bool,
    /// The server's process, once the transaction has made its claim.
    pub(super) backend: Option<i32>,
    /// The status has a problem because of this transaction.
    pub(super) in_trouble: bool,
    pub(super) is_aborted: bool,
    /// Wakes the task whose wait is aborted.
    pub(super) alarm: Arc<Notify>,
}

impl Watch {
    pub(super) fn new(purpose: Purpose, clock: &Clock) -> Self {
        Self {
            purpose,
            phase: Phase::Starting,
            waiting: Waiting::Yes,
            wait: Wait { since: clock.now, ..Wait::default() },
            started: clock.now,
            earlier_answers: clock.answers,
            is_connected: false,
            backend: None,
            in_trouble: false,
            is_aborted: false,
            alarm: Arc::default(),
        }
    }

    /// Whether the process still stands behind this transaction.
    pub(super) fn is_live(&self) -> bool {
        self.purpose == Purpose::Work && !self.is_aborted
    }

    /// The phase by which the wait is judged.
    pub(super) fn judged_phase(&self) -> Phase {
        match self.purpose {
            Purpose::Heartbeat => Phase::Heartbeat,
            Purpose::Work if self.is_aborted && self.phase != Phase::Starting => Phase::Aborted,
            Purpose::Work => self.phase,
        }
    }

    pub(super) fn restart_wait(&mut self, clock: &Clock) {
        self.wait = Wait { ordinal: self.wait.ordinal + 1, since: clock.now, seen: Vec::new() };
    }

    pub(super) fn note_answer(&mut self, clock: &mut Clock) {
        self.restart_wait(clock);
        if self.purpose == Purpose::Work {
            clock.answers += 1;
            clock.answered_at = clock.now;
        }
    }

    pub(super) fn note_observation(&mut self, seen: Seen, clock: &mut Clock) {
        if seen == Seen::Working {
            self.note_answer(clock);
        } else {
            self.wait.seen = self.wait.seen.last().copied().into_iter().chain([seen]).collect();
        }
    }
}
