//! Acknowledgement of the replication slot. [`AckTracker`] computes how far the slot may advance, and
//! [`AckReporter`] decides when that position is reported to PostgreSQL.

mod reporter;
mod tracker;

pub(crate) use reporter::{AckReporter, Action};
pub use reporter::{CheckId, CheckOutcome};
pub(crate) use tracker::{AckTracker, PendingAck};
pub use tracker::{ProtocolError, Watermark};
