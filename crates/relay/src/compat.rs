//! The interfaces of earlier versions, as conversions to the current ones. No other module uses them.

#![expect(deprecated, reason = "this module implements the deprecated items")]

mod change;
mod effect;
mod job;
mod renamed;

pub use change::Change;
pub use effect::Effect;
pub use renamed::{Answer, Checked, Fate, Further, Refused, Trouble, Verb};

/// The items that `crate::quarantine` exports.
pub(crate) mod quarantine {
    pub use super::job::{Job, JobResult};
    pub use super::renamed::{Done, Draft, Parking, PutBack, Released, Work};
    // The earlier names of tuple structs are re-exports, because a type alias is not a constructor.
    pub use crate::message::AggregateHash as ParkedKey;
    pub use crate::quarantine::task::{TaskId as JobId, TaskId as WorkId};
}
