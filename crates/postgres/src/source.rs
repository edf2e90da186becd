//! The event sources. Each presents outbox rows as the same [`postrider_relay::Frame`]s.
//!
//! A relay reads either a replication slot ([`wal`]) or a table that triggers fill ([`polling`]). A [`backfill`]
//! sends the rows that either has missed, and [`failover`] decides whether a slot is still usable after a promotion.

pub(crate) mod backfill;
pub(crate) mod failover;
pub mod handover;
pub(crate) mod polling;
pub(crate) mod wal;
pub mod watch;

pub(crate) use crate::outbox_table::{create_helper_functions, describe_outbox, outbox, outboxes};
pub use backfill::records::stored_backfill_rows;
pub(crate) use backfill::selection::select_rows;
pub(crate) use backfill::{backfill_slot, capture_rows, create_slot_with_backfill, delete_backfill};
pub use backfill::{
    count_backfill, finish_backfill, has_started_backfill, is_backfill_order_approximate, measure_backfill,
};
pub use failover::{adopt_slot, assess_slot, lock_recovery, timeline_history, unlock_recovery};
pub use polling::dropped_schema::{dropped_polling_schema, remove_polling_comments};
pub use polling::lease::check_captured_numbers;
pub use wal::acknowledged::{next_xid, start_storing_positions, store_busy_position, store_position};
pub(crate) use wal::create_slot::{create_slot, create_slot_sql};
pub use wal::slot_stream::Replaced;
pub use wal::streamed::definitions::{Obstacle, streaming_obstacle};
pub use wal::streamed::statuses::have_transactions_ended;
pub(crate) use wal::unsendable::check_not_blocked;
pub use wal::unsendable::{end_of_undecodable_wal, lock_slot, unlock_slot, unsendable_lock};
pub use wal::walsender::Protocol;
pub use wal::watchdog::is_walsender_busy;
