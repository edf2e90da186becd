//! How an attempt ended, and what follows from that.

use super::outcome::Outcome;
use super::parking::{Parking, Reason};

/// What the session should do with a message next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// Acknowledge it.
    Settled,
    /// Retry it at its `not_before` time.
    Retry,
    /// Hold it until its predecessors have been handled.
    Early,
}

/// How an attempt ended.
pub(super) enum AttemptResult {
    /// The work is committed, now or earlier.
    Settled(Outcome),
    Stale,
    Early,
    /// The aggregate has deferred messages.
    Defer,
    /// The message may have crashed a process, so its handler must run while no other does.
    Alone,
    /// The last attempt ended with a crash.
    Exhausted(Parking),
    /// The handler lost its connection, which is an outage unless it recurs while the database works.
    Lost(String),
    /// A serialization failure or a deadlock, which is retried without counting as an attempt.
    Conflict(String),
    /// The handler failed, and a retry may succeed.
    Failed(String),
    /// No retry can succeed.
    Permanent(Reason, String),
    /// The database is unavailable. This does not count as an attempt.
    Outage(String),
}
