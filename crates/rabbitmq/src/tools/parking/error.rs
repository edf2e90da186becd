//! Errors of parking queue operations.

use super::destination::SendBackTo;
use crate::outage::Outage;

/// Why a parking queue could not be read, or a message could not be resent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParkingError {
    /// The broker is unavailable. Unacknowledged messages stay in the queue.
    #[error(transparent)]
    Outage(#[from] Outage),
    /// The queue cannot be read.
    #[error("look into queue {queue:?}: {why}")]
    Queue {
        /// The queue's name.
        queue: String,
        /// The cause.
        why: String,
    },
    /// The destination refused this message, which stays parked. Other messages can still be sent.
    #[error("send it to {way}: {why}")]
    Refused {
        /// The destination.
        way: SendBackTo,
        /// The cause.
        why: String,
    },
}
