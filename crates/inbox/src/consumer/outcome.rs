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
    /// The handler failed and will be called again. An early message also has this outcome.
    Retry,
    /// The message was stored without having failed, or waits behind another of its aggregate.
    Deferred,
    /// The message is stored and waits for an operator.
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
