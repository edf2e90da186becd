//! Counts the age of a timer's row from its due time, so that the event can be found and replayed after it was sent.

use super::old_rows::Facts;
use crate::connect::admin::Admin;
use crate::error::Error;
use crate::preflight::schema_level::SchemaLevel;
use crate::source::backfill::outbox_table::Outbox;
use crate::sql::state::RowState::{Cancelled, Scheduled};

/// Extends the SQL condition `old`, which tests the event time of the row `o`, to its due time.
///
/// A row does not wait for its due time if that would not help a replay, or if the time never comes. It does not wait in a
/// daily partition either, because it would keep the partition.
pub(super) async fn with_due_time(
    admin: &Admin,
    outbox: &Outbox,
    facts: &Facts,
    old: String,
) -> Result<String, Error> {
    let Some(due) = outbox.due_time() else { return Ok(old) };
    let mut cases = Vec::new();
    if facts.daily_partitions {
        cases.push(format!("when o.tableoid <> {}::oid then true", facts.default_partition));
    }
    cases.push(format!("when ({due} >= {}) is not true then true", facts.cutoff));
    let is_over = match outbox.id_text() {
        Some(id) if SchemaLevel::read(admin).await? >= SchemaLevel::SCHEDULING => {
            is_withdrawn(&id, &due, &outbox.written_time())
        }
        _ => format!("{due} = 'infinity'"),
    };
    Ok(format!("{old} and case {} else {is_over} end", cases.join(" ")))
}

/// An SQL condition that holds if no relay will send the timer of the row `o` at its due time. That is so in three cases:
///
/// - The application has cancelled or replaced it in time. The latest record decides, and a record of reuse shields the
///   rows that were written after it from earlier cancellations.
/// - An operator has cancelled it for every relay.
/// - It is never due and no longer pending, because an operator has sent or cancelled it.
///
/// The records of the first two cases are deleted only after the row.
fn is_withdrawn(id: &str, due: &str, written: &str) -> String {
    // `offset 0` makes the planner use the index on the id, whatever the statistics say.
    let stored = format!(
        "select from (select slot, state, changed_by, replay_id, committed_at from postrider.quarantine
           where outbox_id = {id} offset 0) q"
    );
    format!(
        "coalesce((
           select not c.reused from postrider.cancellation c
           where hashtextextended(c.outbox_id, 0) between hashtextextended({id}, 0) and hashtextextended({id}, 0)
             and c.outbox_id = {id} and case when c.reused then (c.at > {written}) is not true else c.at < {due} end
           order by hashtextextended(c.outbox_id, 0) desc, c.number desc limit 1), false)
         or not exists ({stored} where q.state = {Scheduled}) and ({due} = 'infinity' or not exists (
           select from postrider.relay r where not exists (
             {stored} where q.slot = r.slot and q.state = {Cancelled} and q.changed_by is not null and q.replay_id is null
               and not exists (select from postrider.cancellation c
                 where c.outbox_id = {id} and c.reused and c.at > q.committed_at))))"
    )
}
