//! Why a message is parked.

use std::time::SystemTime;

use crate::consumer::outcome::Outcome;

/// The reason and failure history recorded on a parked message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Rejection {
    pub(crate) reason: Reason,
    pub(crate) error: String,
    pub(crate) attempts: i32,
    /// This is `None` if the inbox has counted no failure.
    pub(crate) first_failed_at: Option<SystemTime>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    /// A property is not valid UTF-8 or a header is nested too deeply, so the handler was never called.
    BadProperty,
    Mismatch,
    Poison,
    Exhausted,
    Early,
}

impl Reason {
    pub(crate) fn outcome(self) -> Outcome {
        match self {
            Self::BadProperty => Outcome::BadProperty,
            Self::Mismatch => Outcome::Mismatch,
            Self::Poison => Outcome::Poison,
            Self::Exhausted => Outcome::Exhausted,
            Self::Early => Outcome::Early,
        }
    }
}
