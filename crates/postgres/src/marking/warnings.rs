//! Finds settings with which marking works, but probably not as intended.

use crate::connect::admin::Admin;
use crate::error::{Error, FatalProblem, Reason};
use crate::sql::quote::{literal, quoted};
use crate::sql::target::{MarkValue, Marking, RelayTarget};
use crate::{preflight, source};

const TIMESTAMP: u32 = 1114;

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
