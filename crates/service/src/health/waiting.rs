//! The events that wait in PostgreSQL without having failed.

use serde::{Deserialize, Serialize};

/// The figures of both kinds of waiting event.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Waiting {
    pub spilled: Spilled,
    pub scheduled: Scheduled,
}

/// Events that were moved from memory to PostgreSQL, so that reading could continue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Spilled {
    pub events: u64,
    pub bytes: u64,
    pub aggregates: usize,
    /// Seconds since the oldest one committed; null without any.
    pub oldest_s: Option<f64>,
    /// `limits.spill_bytes`.
    pub limit_bytes: u64,
    /// No more events can be spilled.
    pub(crate) at_limit: bool,
}

/// Events that wait for their due time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Scheduled {
    pub events: u64,
    /// Seconds since the oldest undelivered one fell due, by the database's clock, or 0.
    pub late_s: f64,
}
