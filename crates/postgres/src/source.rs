//! The event sources. Each presents outbox rows as the same [`postrider_relay::Frame`]s.
//!
//! A relay reads either a replication slot ([`wal`]) or a table that triggers fill ([`polling`]). A [`backfill`]
//! sends the rows that either has missed, and [`failover`] decides whether a slot is still usable after a promotion.

pub(crate) mod backfill;
pub(crate) mod failover;
pub(crate) mod polling;
pub(crate) mod wal;

pub(crate) use backfill::captured::capture_rows;
pub(crate) use backfill::outbox_table::{create_helper_functions, describe_outbox, outbox, outboxes};
pub use backfill::records::stored_backfill_rows;
pub(crate) use backfill::selection::select_rows;
pub(crate) use backfill::{backfill_gap, backfill_slot, create_slot_with_backfill, delete_backfill};
pub use backfill::{
    count_backfill, finish_backfill, has_started_backfill, is_backfill_order_approximate, measure_backfill,
};
pub use failover::adopt::{adopt_slot, assess_slot};
pub use failover::dropped_schema::{dropped_polling_schema, remove_polling_comments};
pub use failover::history::timeline_history;
pub use failover::lock::{lock_recovery, unlock_recovery};
pub use polling::lease::check_captured_numbers;
pub(crate) use wal::create_slot::{create_slot, create_slot_sql};
pub use wal::skip_undecodable::end_of_undecodable_wal;
pub(crate) use wal::unsendable::check_not_blocked;
pub use wal::unsendable::{lock_slot, unlock_slot, unsendable_lock};
pub use wal::watchdog::is_walsender_busy;
