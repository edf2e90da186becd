//! Deletes the cancellations and the timer records that can no longer affect an event.

use std::fmt::Write as _;

use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::retry::retry_while_locked;
use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::client::Parameter;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight::coverage::full_xid;
use crate::source;
use crate::sql::state::FINAL;
use crate::sql::state::RowState::Cancelled;
use crate::sql::target::{RelayTarget, TableName};

const WHAT: &str = "delete old cancellations and timers";

/// The number of pages that one statement examines. It bounds the time for which timers are locked.
const BATCH_PAGES: usize = 32;

/// The number of pages of the table $1, or 0 if the table is missing or the role may not delete from it.
/// `pg_relation_size` returns null for a table that was dropped while the function waited for its lock.
const PAGES: &str = "
select coalesce(case when has_table_privilege(t, 'delete') then pg_relation_size(t) end, 0)
  / current_setting('block_size')::bigint
from to_regclass($1) t";

/// The condition that the id of the record `c` was both cancelled and reused later, which makes `c` redundant. The
/// concatenation keeps the planner from choosing the hash index, which would return all records of the id.
const SUPERSEDED: &str = "(select count(*) = 2 from unnest('{f,t}'::boolean[]) kind where exists (
  select from postrider.cancellation l
  where hashtextextended(l.outbox_id, 0) = hashtextextended(c.outbox_id, 0) and l.number > c.number
    and l.outbox_id || '' = c.outbox_id and l.reused = kind offset 0))";

/// The stored events `q` of the record `c`. `offset 0` makes the planner use the index even if its statistics say that the
/// table is empty.
const STORED: &str =
    "select from (select state from postrider.quarantine where outbox_id = c.outbox_id::text offset 0) q";

/// Reads how far the relays have come. Call it before a sweep, so that the sweep sees every event that was stored by then.
async fn relay_progress(admin: &Admin, target: &RelayTarget) -> Result<Row, Error> {
    let statement = include_str!("cancellations/relay_progress.sql");
    let tables: Vec<String> = target.tables().iter().map(ToString::to_string).collect();
    let parameters: [Parameter<'_>; 1] = [(&tables, Type::TEXT_ARRAY)];
    Ok(admin.query_within(WHAT, Operation::Relay, QUERY_TIMEOUT, statement, &parameters).await?.remove(0))
}

/// Deletes the timers and cancellations that can no longer affect an event.
///
/// A timer is deleted if it is due or cancelled, and its event is not pending. A cancellation is kept while its
/// event is pending or in the outbox, because `recover` or `replay` could send that event. Deleting a cancellation
/// also deletes the stored copy of its event.
///
/// A table is skipped without the DELETE privilege. Cancellations are also skipped if a relay reads a table that
/// `target` does not list.
pub async fn prune_cancellations(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    sweep_timers(admin, target).await?;
    sweep_cancellations(admin, target).await.map(drop)
}

/// What a sweep has left in its table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Remaining {
    /// All records. If the whole table had to be skipped, this and the next number are 1.
    pub records: u64,
    /// The records that were too recent to be examined. Time alone can make them obsolete.
    pub unexamined: u64,
}

/// Runs a query for the two numbers of [`Remaining`].
async fn remaining(admin: &Admin, statement: &str, parameters: &[&str]) -> Result<Remaining, Error> {
    let row = &retry_while_locked(admin, WHAT, statement, parameters).await?[0];
    let count = |column| row.get::<_, i64>(column).cast_unsigned();
    Ok(Remaining { records: count("records"), unexamined: count("unexamined") })
}

/// The part of [`prune_cancellations`] that deletes timers.
pub async fn sweep_timers(admin: &Admin, target: &RelayTarget) -> Result<Remaining, Error> {
    let batches = batches(admin, "timer").await?;
    if batches.is_empty() {
        return Ok(Remaining::default());
    }
    let xid = relay_progress(admin, target).await?.get::<_, i64>("xid").to_string();
    for (first, end) in &batches {
        retry_while_locked(admin, WHAT, include_str!("cancellations/delete_timers.sql"), &[&xid, first, end])
            .await?;
    }
    remaining(admin, include_str!("cancellations/count_timers.sql"), &[&xid]).await
}

/// The part of [`prune_cancellations`] that deletes cancellations.
pub async fn sweep_cancellations(admin: &Admin, target: &RelayTarget) -> Result<Remaining, Error> {
    let batches = batches(admin, "cancellation").await?;
    if batches.is_empty() {
        return Ok(Remaining::default());
    }
    let progress = relay_progress(admin, target).await?;
    // A replay may have copied rows that were deleted since.
    let is_replaying = "select from postrider.command where verb = 'start_replay' and requested_at > now() - interval '1 day'";
    if !progress.get::<_, bool>("lists_all_tables")
        || admin.exists(WHAT, Operation::Relay, is_replaying, &[]).await?
    {
        return Ok(Remaining { records: 1, unexamined: 1 });
    }
    // A promoted standby may resend recent events.
    let grace = if progress.get("has_standbys") { "1 hour" } else { "0" };
    let passed = format!(
        "{} < {} and c.at < now() - interval '{grace}' and not exists ({is_replaying})",
        full_xid("c.xmin"),
        progress.get::<_, i64>("xid")
    );
    let (mut superseded, mut unused) =
        (SUPERSEDED.to_owned(), format!("not exists ({STORED} where q.state not in {FINAL})"));
    for outbox in source::outboxes(admin, target, &target.mapping).await? {
        if outbox.name == TableName::default_outbox() {
            // A partitioned outbox can hold earlier versions beside the current one.
            let rows = format!("select from {} o where {}", outbox.from(), outbox.has_id("c.outbox_id"));
            superseded = format!("case when {superseded} then not exists ({rows} offset 1) end");
        }
        let time =
            "coalesce((select timestamp_s from postrider.quarantine where outbox_id = c.outbox_id limit 1),
            extract(epoch from c.at))";
        _ = write!(unused, " and not {}", outbox.has_row("c.outbox_id", time));
    }
    source::create_helper_functions(admin, WHAT, &unused).await?;
    for condition in [superseded, unused] {
        for (first, end) in &batches {
            let batch = format!("c.ctid >= '{first}' and c.ctid < '{end}'");
            let delete =
                format!("delete from postrider.cancellation c where {batch} and {passed} and {condition}");
            let statement = if progress.get("may_delete_events") { with_events(&delete) } else { delete };
            retry_while_locked(admin, WHAT, &statement, &[]).await?;
        }
    }
    let count = format!(
        "select count(*) as records, count(*) filter (where not ({passed})) as unexamined from postrider.cancellation c"
    );
    remaining(admin, &count, &[]).await
}

/// Divides a table into ranges of locations. Each excludes its end.
async fn batches(admin: &Admin, table: &str) -> Result<Vec<(String, String)>, Error> {
    let pages: i64 =
        admin.query(WHAT, Operation::Relay, PAGES, &[&format!("postrider.{table}")]).await?[0].get(0);
    let firsts = (0..usize::try_from(pages).unwrap_or(0)).step_by(BATCH_PAGES);
    Ok(firsts.map(|first| (format!("({first},0)"), format!("({},0)", first + BATCH_PAGES))).collect())
}

/// Extends the deletion of cancellations to the stored events that they have cancelled. An event that an operator has
/// cancelled stays, because its row is the only record of that decision.
fn with_events(delete: &str) -> String {
    format!(
        "with deleted as ({delete} returning c.outbox_id, c.at)
         delete from postrider.quarantine where ctid = any (array(
           select q.place from (select outbox_id, max(at) as at from deleted group by 1) d
           cross join lateral (
             select ctid as place, state, changed_by, committed_at from postrider.quarantine
             where outbox_id = d.outbox_id offset 0) q
           where q.state = {Cancelled} and q.changed_by is null and q.committed_at <= d.at))"
    )
}
