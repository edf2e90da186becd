//! The state machine's part in marking published rows: it tells the caller which rows it has sent.
//!
//! 1. The caller passes the [`KeyColumns`] of each table to [`Relay::set_key_columns`](crate::Relay::set_key_columns).
//! 2. The mapper gives each event a [`RowKey`], which names its row and has a hash of the content that was read.
//! 3. An event that is sent from memory becomes a [`SentRow`]. The caller stores that as a *receipt* before it acknowledges
//!    the event.
//! 4. An event that is stored takes the key into its quarantine row. A trigger writes the receipt when that row is finished.
//! 5. The `postgres` crate marks the row of each receipt, if it still has that content.

mod row_key;

use crate::pgoutput::Position;

pub use row_key::{KeyColumns, RowKey};

/// An outbox row whose event the broker has confirmed, or that was given up because no queue is bound for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SentRow {
    /// The event's position.
    pub position: Position,
    /// The JSON of the row's key.
    pub key: Box<str>,
}
