//! Marks or deletes delivered rows as an application's own poller did, so that its cleanup job keeps working and the poller can
//! be started again. A mark permits deletion, so it needs a *receipt*, which is a row of `postrider.receipt`:
//!
//! 1. A [`session`] tells the state machine the key of each table. Each event then has its row's key and a hash of its content.
//! 2. The relay writes the [`receipts`] of the events that it has sent before it acknowledges them. A stored event keeps the key
//!    in its quarantine row, and a trigger writes the receipt when the event is finished.
//! 3. Once the event is [`acknowledged`], the [`marker`] takes the receipt from the [`queue`], and looks up its row [`by_key`].
//! 4. If the row still has that content and no relay needs it, [`apply`] marks it, and the receipt is deleted.
//! 5. If the mark fails, the receipt is tried again later. Each pass has a [`budget`] for failures.
//! 6. If the content differs, or the key is of no use, that [`outcome`] is logged and recorded. The row is then [`left_out`]
//!    until an operator sends it or gives it up.
//!
//! Beside that path, [`history`], [`selection`] and [`skipped`] record which rows a relay has not read. [`catch_up`] and
//! [`stored_events`] take keys from the table where no event had one. Only [`inference`] marks rows without receipts.

mod acknowledged;
mod apply;
mod budget;
mod by_key;
mod catch_up;
pub(crate) mod history;
mod inference;
mod left_out;
mod marker;
mod outcome;
mod partitions;
mod progress;
mod queue;
mod receipts;
pub mod rehearsal;
pub mod row;
mod selection;
mod session;
pub mod skipped;
mod stored_events;
mod table;
mod warnings;
mod write;

pub use left_out::{LeftOut, Purpose, give_up_left_out_rows};
pub use marker::{Marker, Pass};
pub use partitions::{Partitioning, check_partition_keys};
pub use receipts::{
    Unmarked, delete_orphaned_receipts, delete_unacknowledged_receipts, require_receipts, write_receipts,
};
pub use selection::{
    check_no_unrouted_backfill, record_set_up, record_start_without_marks, record_unrouted_backfill,
};
pub use session::{key_columns, prepare, with_followed_tables};
pub use warnings::{bypassed_archive, check_mark_times, check_pending_indexes};

const WHAT: &str = "mark the published rows";
