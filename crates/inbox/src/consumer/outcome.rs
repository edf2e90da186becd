//! The result of an attempt, as it is reported to the application.

use std::fmt;

/// What became of a message. See [`Consumer::on_outcome`](super::Consumer::on_outcome).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Outcome {
    /// The handler's work was committed.
    Process,
    /// The message was already handled.
    Duplicate,
    /// The aggregate was already past the message's sequence number.
    Stale,
    /// The handler failed and will be called again. With `retry_for`, an early message also has this outcome.
    Retry,
    /// The message was parked because no attempt can succeed.
    Poison,
    /// The message was parked after its last attempt.
    Exhausted,
    /// The message was parked because its id was handled with other content.
    Mismatch,
    /// The message was parked because its predecessors did not arrive.
    Early,
    /// The message was parked because a property is not UTF-8 or a header is nested too deeply.
    BadProperty,
    /// With `retry_for`: the message was stored without having failed, or waits behind another of its aggregate.
    Deferred,
    /// With `retry_for`: the message is stored and waits for an operator.
    Stopped,
}

impl Outcome {
    /// A name that suits a metric's label, such as `process`. The libraries for other languages use the same.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Process => "process",
            Self::Duplicate => "duplicate",
            Self::Stale => "stale",
            Self::Retry => "retry",
            Self::Poison => "poison",
            Self::Exhausted => "exhausted",
            Self::Mismatch => "mismatch",
            Self::Early => "early",
            Self::BadProperty => "bad_property",
            Self::Deferred => "deferred",
            Self::Stopped => "stopped",
        }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
