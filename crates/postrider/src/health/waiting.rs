//! The events that wait in PostgreSQL without having failed.

use serde::{Deserialize, Serialize};

/// The figures of both kinds of waiting event.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Waiting {
    pub(crate) spilled: Spilled,
    pub(crate) scheduled: Scheduled,
}

/// Events that were moved from memory to PostgreSQL, so that reading could continue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Spilled {
    pub(crate) events: u64,
    pub(crate) bytes: u64,
    pub(crate) aggregates: usize,
    /// Seconds since the oldest one committed; null without any.
    pub(crate) oldest_s: Option<f64>,
    /// `limits.spill_bytes`.
    pub(crate) limit_bytes: u64,
    /// No more events can be spilled.
    pub(crate) at_limit: bool,
    /// The schema is too old for spilled and scheduled events.
    pub(crate) needs_init: bool,
}

/// Events that wait for their due time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Scheduled {
    pub(crate) events: u64,
    /// Seconds since the oldest undelivered one fell due, by the database's clock, or 0.
    pub(crate) late_s: f64,
}
