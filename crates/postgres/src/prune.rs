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

pub use delivered::cancellations::prune_cancellations;
pub use delivered::cancellations::{sweep_cancellations, sweep_timers};
pub use delivered::delivered_xid;
pub(crate) use delivered::{own_published_xid, passed_rows};
pub(crate) use inbox::inbox_prune;
pub use inbox::{inbox_prunable, prune_inbox};
pub use mark_published::mark_published;
pub use outbox::outbox_prune;
pub use partitions::{check_partitions, oldest_partition};
