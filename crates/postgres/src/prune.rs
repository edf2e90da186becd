//! Deletes old rows from outbox and inbox tables. The quarantine is pruned in [`crate::quarantine`].

pub(crate) mod activity;
mod archive;
pub(crate) mod delivered;
pub(crate) mod inbox;
mod mark_published;
pub(crate) mod old_rows;
pub(crate) mod outbox;
pub(crate) mod partitions;
pub(crate) mod rehearsal;
mod timers;
