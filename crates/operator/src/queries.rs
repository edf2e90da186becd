//! Queries behind the operator commands `quarantine`, `scheduled`, `replay`, `find`, `verify`, `erase` and `inbox`.
//!
//! A row can have any size, so a query that returns content passes one row at a time to its caller, which keeps only a summary.
//! A caller that needs whole rows keeps about [`CONTENT_BYTES`] of them.
//!
//! This file has the check of the publication for `doctor --fix`, which belongs to none of them.

mod backlogs;
pub(crate) mod column_values;
mod consumer_inbox;
pub mod deferred;
pub mod erase;
pub(crate) mod events;
pub mod find;
mod inbox_lookup;
pub mod inbox_rows;
pub mod replay;
pub(crate) mod requests;
pub mod scheduled;
pub(crate) mod starts;
pub(crate) mod stored_events;
pub(crate) mod table_sample;
mod unread;

use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::sql::quote::quoted;
use postrider_postgres::{Admin, Error, RelayTarget, TableName};

pub(crate) use backlogs::wait_for_backlogs;
pub use column_values::DeclaredValues;
pub(crate) use column_values::{count_values, declared_values};
pub(crate) use consumer_inbox::{ConsumerInbox, Progress};
pub(crate) use events::{is_earlier, outbox_rows_by_id, resolve_time, sizes_by_id};
pub use events::{payload, payloads};
pub use find::scan::{Age, Examined, Page, Scan, ScannedRow, Selection, Standing};
pub(crate) use find::{find_events, has_stored_events};
pub use inbox_lookup::{InboxLookup, InboxSources, InboxState, InboxTrace, Retained};
pub(crate) use inbox_lookup::{inbox_consumers, inbox_sources};
pub(crate) use inbox_rows::inbox_remember;
pub use inbox_rows::{Remembered, inbox_discard, inbox_records, inbox_retry, inbox_rows};
pub use replay::control::{cancel_replay, start_replay};
pub(crate) use replay::control::{
    finish_replay, has_active_relay, has_handled_replay, has_waiting_replay_rows, replay_progress,
    unsent_replay_rows,
};
pub(crate) use replay::{parked_replay_rows, plan_replay_of, submit_replay_rows};
pub(crate) use requests::{
    check_relay_reads_requests, event_results, request_progress, result_counts, send_scheduled, submit,
};
pub(crate) use scheduled::{sample_pending, scheduled_events};
pub(crate) use stored_events::{retried_positions, stored_events_at};
pub(crate) use table_sample::describe_table;
pub use unread::Unread;

/// How much of the events' content a command holds at a time. A larger event is held alone.
pub(crate) const CONTENT_BYTES: usize = 8 << 20;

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
pub(crate) async fn exclusive_publication(
    admin: &Admin,
    target: &RelayTarget,
) -> Result<Option<String>, Error> {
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
