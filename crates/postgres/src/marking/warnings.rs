//! Finds settings with which marking works, but probably not as intended.

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::sql::quote::{literal, quoted};
use crate::sql::target::{MarkValue, Marking, RelayTarget};
use crate::{preflight, source};

const TIMESTAMP: u32 = 1114;

/// The words in the comment of an index with which its owner declares that no upsert updates a row through it.
const NO_UPSERT: &str = "on conflict do nothing";

/// Lists the partial unique indexes of the table $1 whose predicate reads a column in the JSON array $2, and whose comment lacks
/// the words $3. An index is left out if its key includes that of a complete unique index, because it then causes no further conflict.
const PENDING_INDEXES: &str = "
select format('%I.%I', n.nspname, c.relname) as name
from pg_index i join pg_class c on c.oid = i.indexrelid join pg_namespace n on n.oid = c.relnamespace
where i.indrelid = $1::oid and i.indisunique and i.indisvalid
  and exists (select from pg_attribute a where a.attrelid = i.indrelid and $2::jsonb ? a.attname::text
    and strpos(i.indpred::text, ':varattno ' || a.attnum || ' ') > 0)
  and strpos(lower(coalesce(obj_description(c.oid, 'pg_class'), '')), $3) = 0
  and not exists (select from pg_index k where k.indrelid = i.indrelid and k.indisunique and k.indisvalid and k.indpred is null
    and k.indexprs is null and (k.indkey::int2[])[:k.indnkeyatts - 1] <@ (i.indkey::int2[])[:i.indnkeyatts - 1])
order by 1";

/// Returns a problem for each unique index of the pending rows. An upsert on it changes a row that the relay has read. That row is
/// then left out and stays pending, so it also takes every later upsert.
pub async fn check_pending_indexes(admin: &Admin, target: &RelayTarget) -> Result<Vec<FatalProblem>, Error> {
    let mut problems = Vec::new();
    let Some(marking) = &target.marking else { return Ok(problems) };
    // Without a mark, only a filter can tell which rows are pending.
    let filtered = target.filters.iter().map(|(column, _)| &**column).filter(|_| *marking == Marking::Delete);
    let columns = serde_json::json!(target.marked_columns().chain(filtered).collect::<Vec<_>>()).to_string();
    for table in target.tables() {
        let Some(outbox) = source::describe_outbox(admin, table, &target.mapping).await? else { continue };
        let parameters = [&outbox.oid.to_string(), &columns, NO_UPSERT];
        for row in
            admin.query("look for unique indexes", Operation::Relay, PENDING_INDEXES, &parameters).await?
        {
            let index: &str = row.get("name");
            let what = format!("the unique index {index} allows {table} only one pending row for each key");
            let why = format!(
                "an upsert that updates such a row is no event, and the row then stays pending, so that its key never sends \
                again; insert a row for each event and drop the index, or if the application never updates on a conflict, declare \
                that with: comment on index {index} is '{NO_UPSERT}'"
            );
            problems.push(FatalProblem::new(Reason::MissingColumn, what, why));
        }
    }
    Ok(problems)
}

/// A warning if the target has an archive that its delivered rows never reach.
pub fn bypassed_archive(target: &RelayTarget) -> Option<FatalProblem> {
    let archive = target.archive.as_ref().filter(|_| target.marking == Some(Marking::Delete))?;
    let what = format!("outbox.delete_published deletes rows without copying them to {archive}");
    let why = "prune.archive_table applies only to pruning; to archive delivered rows, use prune.older_than instead";
    Some(FatalProblem::new(Reason::ExistingRows, what, why))
}

/// Returns a warning for each `timestamp` that gets the time in UTC, although the table's writers use another zone.
pub async fn check_mark_times(admin: &Admin, target: &RelayTarget) -> Result<Vec<FatalProblem>, Error> {
    let filled = target
        .marking
        .as_ref()
        .filter(|marking| matches!(marking, Marking::Fill(_)))
        .and_then(Marking::column);
    let further = target.further_marks.iter().filter(|mark| mark.value == MarkValue::Now(None));
    let times: Vec<&str> = filled.into_iter().chain(further.map(|mark| &*mark.column)).collect();
    let (mut zoneless, mut problems) = (Vec::new(), Vec::new());
    for table in target.tables().iter().filter(|_| !times.is_empty()) {
        let Some(outbox) = source::describe_outbox(admin, table, &target.mapping).await? else { continue };
        let columns = times.iter().filter_map(|name| outbox.find_column(name));
        zoneless.extend(
            columns.filter(|column| column.type_id == TIMESTAMP).map(|column| (table, column.name.clone())),
        );
    }
    if zoneless.is_empty() {
        return Ok(problems);
    }
    let admin = preflight::with_default_zone(admin).await;
    for (table, column) in zoneless {
        let Some(zone) = preflight::local_zone(&admin, table, None).await? else { continue };
        let what = format!(
            "the column {column:?} of {table} has no time zone, and the relay writes UTC to it instead of the time in {zone}"
        );
        let why = "a cleanup job that compares it with the local time is off by the difference; compare it with now() at time \
            zone 'UTC', or change its type, which rewrites the table and is impossible while a view or a partition key uses it";
        let (column, zone) = (quoted(&column), literal(&zone));
        let fix = format!(
            "alter table {table} alter column {column} type timestamptz using {column} at time zone {zone}"
        );
        problems.push(FatalProblem::new(Reason::MissingColumn, what, why).fix(fix));
    }
    Ok(problems)
}
