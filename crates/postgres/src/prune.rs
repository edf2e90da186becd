//! Deletes old rows from outbox and inbox tables. `find` shares the proof of delivery, and `erase` deletes regardless
//! of it. The quarantine is pruned in [`crate::quarantine`].

mod archive;
pub(crate) mod check;
pub(crate) mod delivered;
pub(crate) mod erase;
pub(crate) mod find;
pub(crate) mod inbox;
mod mark_published;
pub(crate) mod old_rows;
pub(crate) mod outbox;
