//! Deletes old rows from outbox and inbox tables. The quarantine is pruned in [`crate::quarantine`].

pub(crate) mod delivered;
pub(crate) mod inbox;
pub(crate) mod old_rows;
pub(crate) mod outbox;
