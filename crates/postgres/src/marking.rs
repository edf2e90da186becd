//! Marks or deletes delivered rows as an application's own poller did.

mod acknowledged;
mod by_key;
mod catch_up;
mod history;
mod inference;
mod left_out;
mod marker;
mod progress;
mod receipts;
pub(crate) mod rehearsal;
pub(crate) mod row;
mod selection;
pub(crate) mod skipped;
mod stored_events;
mod table;

pub use left_out::{LeftOut, Purpose, give_up_left_out_rows};
pub use marker::{
    Marker, Pass, REMEMBERED_MAX, bypassed_archive, key_columns, mark_published, prepare,
    with_followed_tables,
};
pub use receipts::{
    Unmarked, delete_orphaned_receipts, delete_unacknowledged_receipts, keeps_receipts, write_receipts,
};
pub use selection::{
    check_no_unrouted_backfill, record_set_up, record_start_without_marks, record_unrouted_backfill,
};
