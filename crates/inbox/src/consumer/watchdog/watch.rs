//! What the watchdog knows about one transaction. Times are on the watchdog's [`Clock`].

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use super::judge::{Phase, Seen, Waiting};

/// The sum of the watchdog's ticks, which does not advance while the process itself is stalled.
#[derive(Debug, Default)]
pub(crate) struct Clock {
    pub(crate) now: Duration,
    /// How often the database has answered the loop.
    pub(crate) answers: u64,
    pub(crate) answered_at: Duration,
}

/// A period without a sign of life. Each sign starts a new one, which makes the observations on their way void.
#[derive(Debug, Default)]
pub(crate) struct Wait {
    pub(crate) ordinal: u64,
    pub(crate) since: Duration,
    /// The last two observations.
    pub(crate) seen: Vec<Seen>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Work,
    Heartbeat,
}

#[derive(Debug)]
pub(crate) struct Watch {
    pub(crate) purpose: Purpose,
    pub(crate) phase: Phase,
    pub(crate) waiting: Waiting,
    pub(crate) wait: Wait,
    pub(crate) started: Duration,
    /// The clock's number of answers at the start.
    pub(crate) earlier_answers: u64,
    pub(crate) is_connected: bool,
    /// The server's process, once the transaction has made its claim.
    pub(crate) backend: Option<i32>,
    /// The status has a problem because of this transaction.
    pub(crate) in_trouble: bool,
    pub(crate) is_aborted: bool,
    /// Wakes the task whose wait is aborted.
    pub(crate) alarm: Arc<Notify>,
}

impl Watch {
    pub(crate) fn new(purpose: Purpose, clock: &Clock) -> Self {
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
    pub(crate) fn is_live(&self) -> bool {
        self.purpose == Purpose::Work && !self.is_aborted
    }

    /// The phase by which the wait is judged.
    pub(crate) fn judged_phase(&self) -> Phase {
        match self.purpose {
            Purpose::Heartbeat => Phase::Heartbeat,
            Purpose::Work if self.is_aborted && self.phase != Phase::Starting => Phase::Aborted,
            Purpose::Work => self.phase,
        }
    }

    pub(crate) fn restart_wait(&mut self, clock: &Clock) {
        self.wait = Wait { ordinal: self.wait.ordinal + 1, since: clock.now, seen: Vec::new() };
    }

    pub(crate) fn note_answer(&mut self, clock: &mut Clock) {
        self.restart_wait(clock);
        if self.purpose == Purpose::Work {
            clock.answers += 1;
            clock.answered_at = clock.now;
        }
    }

    pub(crate) fn note_observation(&mut self, seen: Seen, clock: &mut Clock) {
        if seen == Seen::Working {
            self.note_answer(clock);
        } else {
            self.wait.seen = self.wait.seen.last().copied().into_iter().chain([seen]).collect();
        }
    }
}
