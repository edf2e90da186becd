//! The event sources. Each presents outbox rows as the same [`postrider_relay::Frame`]s.
//!
//! A relay reads either a replication slot ([`wal`]) or a table that triggers fill ([`polling`]). A [`backfill`]
//! sends the rows that either has missed. [`failover`] judges the position of a slot after a promotion, and [`proof`] checks
//! that a slot decodes everything after its position.
//!
//! # Behaviour of PostgreSQL that shaped the design
//!
//! - A cancelled wait for a synchronous standby is a successful commit with a warning. A waiting process does not
//!   notice that its client has left, and `statement_timeout` ends the wait only for a commit inside a `DO` block or a
//!   procedure.
//! - While a snapshot is held, a lookup reads every version of an updated row. The position is therefore a new row with
//!   a higher key each time.
//! - The statistics count an update or a delete that was rolled back.
//! - The status interval must stay below a third of `wal_sender_timeout`.
//! - Closing a socket with unread data resets it, and the walsender then never reads the last status update. A clean
//!   stop therefore reads until the server closes the connection.
//! - A fast shutdown hangs while acknowledgements are withheld, and floods the client with keepalives that request a
//!   reply. The relay disconnects when it sees that flood.
//! - Up to version 17, a missing publication is an error at the first change. Version 18 warns and skips the events.
//! - The stream can deliver a commit before queries see it. Without synchronous replication, that lasts only a moment,
//!   and the relay does not wait. It therefore never selects a row in order to publish a decoded event.
//! - Pruning must compare against `pg_current_wal_insert_lsn()`, because asynchronous commits are visible before they
//!   are written.
//! - Relation messages are per session and repeat after DDL. Version 14 sends empty transactions. Version 18 has been
//!   reported to send a stray stream-abort message, so unknown message types are counted and ignored.
//! - The server can omit the abort message of a streamed subtransaction that it has read back from disk. A streamed
//!   logical message has the id of the top-level transaction.
//! - If the server streams a savepoint that is already rolled back, it forgets the DDL that other sessions committed
//!   meanwhile. It then omits new columns, and the rows of a newly attached partition, from the rest of the
//!   transaction.
//! - The server applies a streamed transaction's cache invalidations at the end of each block, but not at the start of
//!   the next. A transaction that is decoded in between can leave an old enum label in the cache. It can do so for a
//!   domain over that enum too.
//! - A walsender can run only one logical `START_REPLICATION`.
//! - A small `Bytes` slice keeps its whole read buffer alive, so messages copy their data out of the frame.
//! - If a session with a replication origin sets no time, its commits have the time 2000-01-01, or that of its first commit.

pub mod backfill;
mod canary;
pub(crate) mod failover;
pub mod handover;
mod large_row;
mod peek;
pub(crate) mod polling;
mod proof;
mod read_ahead;
pub mod wal;
pub mod watch;

pub use crate::outbox_table::{create_helper_functions, describe_outbox, outbox, outboxes};
pub use backfill::records::stored_backfill_rows;
pub use backfill::selection::given_up_before;
pub(crate) use backfill::selection::select_rows;
pub(crate) use backfill::{backfill_slot, capture_rows, create_slot_with_backfill, delete_backfill};
pub use backfill::{
    count_backfill, finish_backfill, has_started_backfill, is_backfill_order_approximate, measure_backfill,
};
pub use canary::emit_canary;
pub use failover::{adopt_slot, assess_slot, lock_recovery, timeline_history, unlock_recovery};
pub use polling::dropped_schema::{dropped_polling_schema, remove_polling_comments};
pub use polling::lease::check_captured_numbers;
pub(crate) use proof::created::note_creation;
pub use proof::obstacle_to_recording;
pub use proof::{SlotProof, prove_slot, record_skipped_events, require_no_repair};
pub use wal::acknowledged::{next_xid, start_storing_positions, store_busy_position, store_position};
pub(crate) use wal::create_slot::{create_slot, create_slot_sql};
pub use wal::diagnose::{UNDECODABLE_ADVICE, check_decodable};
pub use wal::slot_stream::Replaced;
pub use wal::streamed::definitions::{Obstacle, streaming_obstacle};
pub use wal::streamed::statuses::have_transactions_ended;
pub use wal::unsendable::check_not_blocked;
pub use wal::unsendable::{end_of_undecodable_wal, lock_slot, unlock_slot, unsendable_lock};
pub use wal::visibility::PassedCommits;
pub use wal::walsender::Protocol;
pub use wal::watchdog::is_walsender_busy;
