//! Queries behind the operator commands `quarantine`, `scheduled`, `replay`, `find`, `verify`, `erase` and `inbox`.
//!
//! This file has two operations that belong to none of them: the test event, and the check of the publication for
//! `doctor --fix`.

pub(crate) mod column_values;
mod compat;
pub mod deferred;
pub mod erase;
pub(crate) mod events;
pub(crate) mod filter;
pub(crate) mod find;
mod inbox_lookup;
pub(crate) mod inbox_rows;
pub(crate) mod quarantine_view;
pub(crate) mod replay;
pub(crate) mod requests;
pub(crate) mod scheduled;
mod spellings;
pub(crate) mod stored_events;
pub(crate) mod table_sample;
mod unread;

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight::relay_row::COMMITS_LOCALLY;
use crate::sql::quote::quoted;
use crate::sql::target::{RelayTarget, TableName};

pub use column_values::{DeclaredValues, count_values, declared_values};
pub use compat::wait_for_backlogs;
pub use events::{is_earlier, outbox_rows_by_id, payload, payloads, resolve_time};
pub use find::scan::{Age, Examined, Page, Scan, ScannedRow, Selection, Standing};
pub use find::{find_events, has_stored_events};
pub use inbox_lookup::{
    InboxLookup, InboxSources, InboxState, InboxTrace, Retained, inbox_consumers, inbox_sources,
};
pub use inbox_rows::{
    Remembered, has_inbox, inbox_discard, inbox_records, inbox_remember, inbox_retry, inbox_rows,
};
pub use quarantine_view::{
    parked_events, parked_message, parked_positions, parked_totals, scheduled_positions, undelivered,
};
pub use replay::control::{
    cancel_replay, finish_replay, has_active_relay, has_handled_replay, has_waiting_replay_rows,
    replay_progress, start_replay, unsent_replay_rows,
};
pub use replay::{parked_replay_rows, plan_replay_of, submit_replay_rows};
pub use requests::{
    check_relay_reads_requests, event_results, request_progress, result_counts, send_scheduled, submit,
};
pub use scheduled::{sample_pending, scheduled_events};
pub use stored_events::{retried_positions, stored_events_at};
pub use table_sample::{describe_table, read_last_rows, read_recent_rows, read_unsent_rows};
pub use unread::Unread;

/// Commits the test event as a logical decoding message, which needs no table and no table privileges. The commit does
/// not wait for a synchronous standby.
pub async fn emit_canary(admin: &Admin, prefix: &str, content: &str) -> Result<(), Error> {
    let statement = format!("select pg_logical_emit_message(true, $1, $2)::text where {COMMITS_LOCALLY}");
    admin.query("commit a test event", Operation::Relay, &statement, &[prefix, content]).await.map(drop)
}

/// Lists the tables that publication $1 names outside the schema `postrider`.
const OTHER_TABLES: &str = "
select n.nspname::text, c.relname::text
from pg_publication p
join pg_publication_rel r on r.prpubid = p.oid
join pg_class c on c.oid = r.prrelid
join pg_namespace n on n.oid = c.relnamespace
where p.pubname = $1 and n.nspname <> 'postrider'";

/// Returns the quoted name of the target's publication if it contains only the outbox tables and Postrider's
/// own. `doctor --fix` alters no other publication, because that probably has other subscribers.
pub async fn exclusive_publication(admin: &Admin, target: &RelayTarget) -> Result<Option<String>, Error> {
    let (what, name) = ("inspect the publication", target.publication());
    let by_schema = match admin.version() {
        ..15 => "false",
        _ => "oid in (select pnpubid from pg_publication_namespace)",
    };
    let open_ended =
        format!("select from pg_publication where pubname = $1 and (puballtables or {by_schema})");
    if admin.exists(what, Operation::Relay, &open_ended, &[name]).await? {
        return Ok(None);
    }
    let rows = admin.query(what, Operation::Relay, OTHER_TABLES, &[name]).await?;
    let mut tables =
        rows.iter().map(|row| TableName { schema: row.get("nspname"), table: row.get("relname") });
    Ok(tables.all(|table| target.tables().contains(&table)).then(|| quoted(name)))
}
