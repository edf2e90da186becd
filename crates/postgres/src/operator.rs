//! Queries behind the operator commands `quarantine`, `scheduled`, `replay`, `find`, `erase` and `inbox`, and test events.

pub(crate) mod canary;
mod compat;
pub mod deferred;
pub(crate) mod erase;
pub(crate) mod events;
pub(crate) mod filter;
pub(crate) mod find;
pub(crate) mod inbox_rows;
pub(crate) mod payload;
mod publication;
pub(crate) mod quarantine_view;
pub(crate) mod replay;
pub(crate) mod requests;
pub(crate) mod retire;
pub(crate) mod scheduled;
pub(crate) mod skipped;
mod spellings;
pub(crate) mod stored_events;
pub(crate) mod table_sample;

pub use canary::emit_canary;
pub use compat::wait_for_backlogs;
pub use erase::{Erasure, erase_rows, erase_stored, erase_unstored, erasure_outcome, relays_with_copies};
pub use events::{outbox_rows_by_id, resolve_time};
pub use find::{find_events, has_stored_events};
pub use inbox_rows::{has_inbox, inbox_discard, inbox_records, inbox_retry, inbox_rows};
pub use payload::{payload, payloads};
pub use publication::exclusive_publication;
pub use quarantine_view::{
    parked_events, parked_message, parked_positions, parked_totals, scheduled_positions, undelivered,
};
pub use replay::control::{
    cancel_replay, finish_replay, has_active_relay, has_handled_replay, has_waiting_replay_rows,
    replay_progress, start_replay, unsent_replay_rows,
};
pub(crate) use replay::{filter_replay, plan_replay, replay, replays_parked};
pub use replay::{parked_replay_rows, plan_replay_of, submit_replay_rows};
pub use requests::{
    check_relay_reads_requests, event_results, request_progress, result_counts, send_scheduled, submit,
};
pub use scheduled::{sample_pending, scheduled_events};
pub use stored_events::{retried_positions, stored_events_at};
pub use table_sample::{describe_table, read_last_rows, read_recent_rows};
