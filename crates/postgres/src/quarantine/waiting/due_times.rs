//! Finds the ways in which an outbox table's due times would be ignored or misread, so that events are sent early.

use postrider_relay::Role;

use super::CANCELLED;
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::outbox_table::{Column, Outbox};
use crate::preflight::untrusted_code::Access;
use crate::sql::quote::{literal, quoted};
use crate::sql::state::RowState::Scheduled;
use crate::sql::target::{RelayTarget, TableName};
use crate::{preflight, source};

const WHAT: &str = "check the due times";

const DATE: u32 = 1082;
const TIME: u32 = 1083;
const TIMESTAMP: u32 = 1114;
const TIMESTAMPTZ: u32 = 1184;
const INTERVAL: u32 = 1186;

/// Usual names of a due column, in lower case and without underscores.
const DUE_NAMES: &str = "dueat duetime scheduledat scheduledfor scheduledtime deliverat deliverafter sendat sendafter \
    publishat publishafter availableat visibleat runat executeat notbefore delayuntil delay enqueuetime";

/// The number of rows that a check of values reads.
const SAMPLE: u32 = 1000;

/// Returns the problems for which `init` refuses a table: a column that may be an ignored due time, and a due time without a
/// zone that the application writes in a session with a local one.
pub async fn ambiguous_due_times(admin: &Admin, target: &RelayTarget) -> Result<Vec<FatalProblem>, Error> {
    let mut problems = Vec::new();
    for name in target.tables() {
        let Some(outbox) = source::describe_outbox(admin, name, &target.mapping).await? else { continue };
        for column in &outbox.columns {
            if is_due_column(target, name, column) {
                problems.extend(check_local_time(admin, target, name, column).await?);
            } else if target.due.is_empty()
                && !target.has_no_due_time
                && looks_like_due_time(&column.name)
                && !target.columns.contains(&column.name)
            {
                let why = "the relay would send every event at once; if the column says when to send an event, name it \
                    in outbox.due; if it means something else, set outbox.due = \"none\", or rename or drop the column";
                let fix = format!("set outbox.due = {:?}", column.name);
                problems.push(problem(name, &column.name, "looks like a due time", why).fix(fix));
            }
        }
    }
    Ok(problems)
}

/// Returns a warning for each problem other than the [`ambiguous_due_times`]. Rows are examined only with `reads_rows`, and
/// if the role may read them.
pub async fn check_due_times(
    admin: &Admin,
    target: &RelayTarget,
    reads_rows: bool,
) -> Result<Vec<FatalProblem>, Error> {
    let mut problems = Vec::new();
    for (name, facts) in target.tables().iter().zip(preflight::inspect(admin, target).await?.tables) {
        let Some(outbox) = source::describe_outbox(admin, name, &target.mapping).await? else { continue };
        if *name == TableName::default_outbox() && facts.unpublished.iter().any(|column| column == "due_at") {
            let why = "the relay does not receive its values, so every event is sent at once";
            let fix = format!("alter table {name} alter column due_at drop expression");
            problems.push(problem(name, "due_at", "is generated", why).fix(fix));
        }
        for column in outbox.columns.iter().filter(|column| is_due_column(target, name, column)) {
            if check_local_time(admin, target, name, column).await?.is_none() {
                problems.extend(check_type(&outbox, column));
            }
            if reads_rows {
                problems.extend(check_values(admin, target, &outbox, column).await?);
            }
        }
    }
    Ok(problems)
}

fn is_due_column(target: &RelayTarget, table: &TableName, column: &Column) -> bool {
    column.name == target.due || (column.name == "due_at" && *table == TableName::default_outbox())
}

/// The frameworks for which there are presets write UTC, whatever the zone of their session.
async fn check_local_time(
    admin: &Admin,
    target: &RelayTarget,
    table: &TableName,
    column: &Column,
) -> Result<Option<FatalProblem>, Error> {
    if column.type_id != TIMESTAMP || target.layout.is_some() {
        return Ok(None);
    }
    let zone = preflight::local_zone(&preflight::with_default_zone(admin).await, table, None).await?;
    Ok(zone.map(|zone| {
        let what = format!("has no time zone, and the application's sessions use {zone}");
        let why = "the relay reads it as UTC, so events would be hours early or late; the fix locks and rewrites the \
            table; if your application writes UTC itself, name that zone in it, or set the database's timezone to UTC";
        let (name, zone) = (quoted(&column.name), literal(&zone));
        let fix = format!("alter table {table} alter column {name} type timestamptz using {name} at time zone {zone}");
        problem(table, &column.name, &what, why).fix(fix)
    }))
}

fn problem(table: &TableName, column: &str, what: &str, why: &str) -> FatalProblem {
    FatalProblem::new(Reason::MissingColumn, format!("the column {column:?} of {table} {what}"), why)
}

/// Whether a column has one of the usual names of a due time.
pub fn looks_like_due_time(column: &str) -> bool {
    let name = column.to_lowercase().replace('_', "");
    DUE_NAMES.split(' ').any(|usual| usual == name)
}

fn check_type(outbox: &Outbox, column: &Column) -> Option<FatalProblem> {
    let (table, name) = (&outbox.name, &column.name);
    let convert = |column: &str| {
        let column = quoted(column);
        format!("alter table {table} alter column {column} type timestamptz")
    };
    match column.type_id {
        DATE | TIMESTAMP => {
            let why = "its values are read as UTC, so a local time from west of Greenwich is sent early";
            Some(problem(table, name, "has no time zone", why).fix(convert(name)))
        }
        TIME => {
            let why = "its values are read as delays from the commit; use timestamptz or interval";
            Some(problem(table, name, "holds a time of day", why))
        }
        INTERVAL => {
            let is_naive =
                |time: &&Column| outbox.time() == Some(time.reference()) && time.type_id != TIMESTAMPTZ;
            let time = outbox.columns.iter().find(is_naive)?;
            let why = "recover and replay read it as UTC and count the delay from it, so they can send an event early";
            Some(problem(table, &time.name, "has no time zone", why).fix(convert(&time.name)))
        }
        _ => None,
    }
}

/// Looks for a pending event whose row was postponed with UPDATE, and for text that gives a time without an offset.
async fn check_values(
    admin: &Admin,
    target: &RelayTarget,
    outbox: &Outbox,
    column: &Column,
) -> Result<Option<FatalProblem>, Error> {
    let (table, due) = (outbox.from(), column.reference());
    let (statement, what, why) = match column.type_id {
        DATE | TIME | TIMESTAMP | INTERVAL => return Ok(None),
        TIMESTAMPTZ => {
            if outbox.column(Role::Id).is_none() {
                return Ok(None);
            }
            // The event's time leads to its daily partition.
            let has_partitions = outbox.name == TableName::default_outbox() && !table.starts_with("only ");
            let same_time = if has_partitions {
                " and o.occurred_at >= to_timestamp(q.timestamp_s) and o.occurred_at < to_timestamp(q.timestamp_s + 1) offset 0"
            } else {
                ""
            };
            let statement = format!(
                "select from (select * from postrider.quarantine where slot = $1 and state = {Scheduled}
                   order by due_at limit {SAMPLE}) q
                 where exists (select from {table} o where {} and {due} > q.due_at{same_time}) and not {CANCELLED} limit 1",
                outbox.has_id("q.outbox_id")
            );
            let why = "the relay reads only inserts, so it keeps the original time; to postpone an event, use \
                postrider.schedule, or cancel it and write a new one";
            (statement, "was updated for a pending event", why)
        }
        _ => {
            let statement = format!(
                r"select from (select {due}::text as due from {table} o limit {SAMPLE}) s
                  where s.due ~ '^\d+-\d\d-\d\d([ T][0-9:.]+)?$' limit 1"
            );
            (
                statement,
                "holds times without an offset",
                "they are read as UTC; end them with Z or an offset such as -05:00",
            )
        }
    };
    let found = async {
        preflight::require_trusted_code(admin, &outbox.name, Access::Select).await?;
        admin.exists(WHAT, Operation::Relay, &statement, &[target.slot()]).await
    };
    match found.await {
        Ok(found) => Ok(found.then(|| problem(&outbox.name, &column.name, what, why))),
        // Delivery needs no privilege on the outbox.
        Err(Error::Stop(_)) => Ok(None),
        Err(error) => Err(error),
    }
}
