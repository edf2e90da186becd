//! Why a message is parked.

use std::time::SystemTime;

use super::outcome::Outcome;

/// The reason and failure history recorded on a parked message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Rejection {
    pub(super) reason: Reason,
    pub(super) error: String,
    pub(super) attempts: i32,
    /// This is `None` if the inbox has counted no failure.
    pub(super) first_failed_at: Option<SystemTime>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    /// A property is not valid UTF-8, so the handler was never called.
    BadProperty,
    Mismatch,
    Poison,
    Exhausted,
    Early,
}

impl Reason {
    pub(super) fn outcome(self) -> Outcome {
        match self {
            Self::BadProperty => Outcome::BadProperty,
            Self::Mismatch => Outcome::Mismatch,
            Self::Poison => Outcome::Poison,
            Self::Exhausted => Outcome::Exhausted,
            Self::Early => Outcome::Early,
        }
    }
}
