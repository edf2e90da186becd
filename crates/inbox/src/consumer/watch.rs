//! Decides from the server's view of a session whether its connection is dead. It performs no I/O.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// What a borrowed connection and its heartbeats tell each other.
pub(super) struct Watch {
    /// Each transaction takes an advisory lock with this number, by which its session can be found.
    pub(super) loan: i32,
    progress: Mutex<Progress>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Progress {
    /// The server's process, once the current transaction has made its claim.
    pub(super) backend: Option<i32>,
    /// Whether the driver pings the server while the handler runs.
    pub(super) pings: bool,
    /// When a heartbeat last saw the server work on a statement.
    pub(super) active_at: Option<Instant>,
}

/// What a heartbeat has seen of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Activity {
    Active,
    /// The session has waited this long for the client's next request.
    Idle(Duration),
    Gone,
}

impl Watch {
    pub(super) fn new(loan: i32) -> Self {
        Self { loan, progress: Mutex::default() }
    }

    pub(super) fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Progress {
    /// Without pings, an idle session can belong to a handler that is busy elsewhere. It then counts as dead only if
    /// other connections have died during the attempt. Until the claim is answered, its own deadline applies.
    pub(super) fn seems_dead(self, activity: Activity, timeout: Duration, others_died: bool) -> bool {
        self.backend.is_some()
            && match activity {
                Activity::Active => false,
                Activity::Idle(time) => time > timeout && (self.pings || others_died),
                Activity::Gone => true,
            }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_handler_is_not_taken_for_a_dead_connection() {
        let idle = |seconds| Activity::Idle(Duration::from_secs(seconds));
        for (backend, pings, activity, others_died, expected) in [
            (None, true, Activity::Gone, true, false),
            (Some(7), false, Activity::Gone, false, true),
            (Some(7), true, Activity::Active, true, false),
            (Some(7), true, idle(29), true, false),
            (Some(7), true, idle(31), false, true),
            (Some(7), false, idle(31), false, false),
            (Some(7), false, idle(31), true, true),
        ] {
            let progress = Progress { backend, pings, active_at: None };
            let actual = progress.seems_dead(activity, Duration::from_secs(30), others_died);
            assert_eq!(actual, expected, "{progress:?} {activity:?} {others_died}");
        }
    }
}
