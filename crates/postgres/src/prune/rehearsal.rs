//! Tries pruning for `doctor`, in transactions that are rolled back.
//!
//! No row of the outbox is changed or locked, because the table's statistics would count even a change that was rolled
//! back, and the coverage check relies on them. The relay's statement runs on no row, and a copy of one row in a temporary
//! table shows what the triggers and constraints do. That row is taken whatever its age and whether or not it is delivered.

use tokio::time::timeout;
use tokio_postgres::Row;
use tokio_postgres::error::{DbError, SqlState};

use super::delivered::{Limits, quarantined_rows};
use super::old_rows::{Batch, Facts, Retention, archive_statement, with_due_time};
use super::outbox::{require_prunable_safely, with_grants};
use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::foreign_code::ForeignError;
use crate::connect::rehearsal::require_effect;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, mentions};
use crate::marking::row::mark::count_marks;
use crate::outbox_table::Outbox;
use crate::source;
use crate::sql::quote::quoted;
use crate::sql::target::RelayTarget;

/// Defines for the temporary table $3 the enabled row triggers of the table or partition $1 that have the event bit $2.
/// Postrider's guard is left out, because it ignores the columns that marking writes.
const TRIGGERS: &str = "
select replace(pg_get_triggerdef(t.oid), format(' ON %s ', t.tgrelid::regclass), format(' ON %s ', $3::text)) as definition
from pg_trigger t
where t.tgrelid = $1::oid and (not t.tgisinternal or t.tgparentid <> 0) and t.tgenabled in ('O', 'A')
    and t.tgtype & 1 = 1 and t.tgtype & $2::integer <> 0
    and not exists (select from pg_constraint k where k.oid = t.tgconstraint and k.contype <> 't')
    and not exists (select from pg_proc p where p.oid = t.tgfoid and p.proname = 'refuse_changed_event')";

/// Lists the foreign keys that forbid deleting a referenced row of the table or partition $1, if their own table has data.
const REFERRERS: &str = "
select k.conname::text as name, k.conrelid::regclass::text as referrer
from pg_constraint k
where k.confrelid = $1::oid and k.contype = 'f' and k.confdeltype in ('a', 'r') and k.conrelid <> k.confrelid
    and pg_relation_size(k.conrelid) > 0
order by 1, 2";

pub(crate) const ON_DELETE: &str = "8";
pub(crate) const ON_UPDATE: &str = "16";

/// Why a rehearsal that did not fail is incomplete, if it is.
pub type Untried = Option<String>;

/// A row of the outbox.
pub(crate) struct Sample {
    /// Its table or partition.
    relation: u32,
    /// Its location, as in [`Batch::pages`].
    page: String,
    /// An SQL condition that holds if `o` is this row.
    condition: String,
}

impl Sample {
    /// Finds a row that matches `condition`.
    pub(crate) async fn find(
        admin: &Admin,
        what: &str,
        outbox: &Outbox,
        condition: &str,
    ) -> Result<Option<Self>, Error> {
        let statement =
            format!("select o.tableoid, o.ctid::text from {} o where {condition} limit 1", outbox.from());
        Ok(admin.query(what, Operation::Relay, &statement, &[]).await?.first().map(|row| {
            let (relation, ctid): (u32, &str) = (row.get("tableoid"), row.get("ctid"));
            let (page, item) = ctid.trim_matches(['(', ')']).split_once(',').unwrap_or_default();
            Self {
                relation,
                page: format!("{page},{item},{item}"),
                condition: format!("o.tableoid = {relation} and o.ctid = '{ctid}'"),
            }
        }))
    }
}

/// A change to try on the temporary table.
pub(crate) struct Change<'a> {
    pub(crate) what: &'a str,
    /// The bit of `pg_trigger.tgtype` for its command.
    pub(crate) event: &'a str,
    /// Whether a check constraint could refuse it.
    pub(crate) is_constrained: bool,
    /// Returns true for each row that it has changed as intended.
    pub(crate) statement: String,
}

/// Tries to delete a row and to copy it to the archive. No partition is created or dropped, because both would block inserts.
pub async fn prune(
    admin: &Admin,
    target: &RelayTarget,
    outbox: &Outbox,
    retention: &Retention,
    limits: &Limits,
) -> Result<Untried, Error> {
    const WHAT: &str = "prune the outbox";
    let table = &outbox.name;
    require_prunable_safely(admin, target, table, false).await?;
    let Some(facts) = Facts::read(admin, table, retention).await? else { return Ok(None) };
    let old = with_due_time(outbox, &facts, facts.old(table, retention)?);
    let untried = if facts.daily_partitions { fire_event_triggers(admin).await? } else { None };
    let archive = match &target.archive {
        Some(name) => Some(archive_statement(admin, outbox, name).await?),
        None => None,
    };
    let passed = limits.passed_rows(admin, outbox).await?.condition;
    let delete = async {
        let quarantined = quarantined_rows(admin, outbox, limits).await?;
        let sample = Sample::find(admin, WHAT, outbox, "true").await?;
        let (is_sample, relation, page) = sample
            .as_ref()
            .map_or(("false", 0, ""), |sample| (&sample.condition, sample.relation, &sample.page));
        // The conditions are evaluated for the row, which is kept whatever their results are.
        let written = facts.written(outbox, retention);
        let never = format!("num_nulls({old}, {written}, {passed}, {quarantined}) < 0");
        let batch = Batch { relation, pages: page.to_owned(), times: None };
        let statement = facts.delete(outbox, &batch, &never, archive.as_deref());
        source::create_helper_functions(admin, WHAT, &statement).await?;
        admin.query(WHAT, Operation::Relay, &statement, &[]).await?;
        if let Some(insert) = &archive {
            let copy =
                format!("with gone as (select o.* from {} o where {is_sample}) {insert}", outbox.from());
            admin.batch(WHAT, Operation::Relay, &copy).await?;
        }
        Ok(sample)
    };
    let sample = admin.rehearse(WHAT, delete).await;
    let sample =
        sample.map_err(|error| with_grants(error, table, target.archive.as_ref(), &admin.0.server.user))?;
    require_no_referrer(admin, WHAT, sample.as_ref()).await?;
    let statement = format!("delete from {} returning true", stand_in(outbox));
    let change = Change { what: WHAT, event: ON_DELETE, is_constrained: false, statement };
    Ok(try_on_copy(admin, outbox, sample.as_ref(), change).await?.or(untried))
}

/// Fails if a foreign key can forbid deleting rows of the sample's table.
pub(crate) async fn require_no_referrer(
    admin: &Admin,
    what: &str,
    sample: Option<&Sample>,
) -> Result<(), Error> {
    let Some(Sample { relation, .. }) = sample else { return Ok(()) };
    let Some(key) = admin.query(what, Operation::Relay, REFERRERS, &[&relation.to_string()]).await?.pop()
    else {
        return Ok(());
    };
    let (name, referrer): (&str, &str) = (key.get("name"), key.get("referrer"));
    Err(Error::outage(
        what,
        format!("the foreign key {name} forbids deleting the rows that {referrer} refers to"),
    ))
}

/// The name of the temporary table.
pub(crate) fn stand_in(outbox: &Outbox) -> String {
    format!("pg_temp.{}", quoted(&outbox.name.table))
}

/// Applies `change` to a temporary table that has the outbox's triggers and a copy of `sample`, or else a row of nulls. An
/// error counts only if the other table and the nulls cannot have caused it.
pub(crate) async fn try_on_copy(
    admin: &Admin,
    outbox: &Outbox,
    sample: Option<&Sample>,
    change: Change<'_>,
) -> Result<Untried, Error> {
    let (what, table, stand_in) = (change.what, &outbox.name, stand_in(outbox));
    let relation = sample.map_or(outbox.oid, |sample| sample.relation).to_string();
    let triggers =
        admin.query(what, Operation::Relay, TRIGGERS, &[&relation, change.event, &stand_in]).await?;
    if triggers.is_empty() && !(change.is_constrained && sample.is_some()) {
        return Ok(None);
    }
    let triggers: Vec<&str> = triggers.iter().map(|row| row.get("definition")).collect();
    let create = match sample {
        Some(Sample { condition, .. }) => format!(
            "create table {stand_in} (like {table} including constraints);
             insert into {stand_in} select o.* from {} o where {condition}",
            outbox.from()
        ),
        None => format!("create table {stand_in} as select (null::{table}).*"),
    };
    let create = format!("{create}; {}; set constraints all immediate", triggers.join("; "));
    let untried = |error: Error| {
        let (cause, _) = error.description_and_fix();
        Some(match sample {
            Some(_) => format!(
                "the triggers and constraints of {table} were tried on a temporary table, which failed: {cause}"
            ),
            None => format!(
                "{table} has no row on which to try its triggers, and on a temporary table this failed: {cause}"
            ),
        })
    };
    let is_certain = |cause: &DbError| {
        let is_about_row_type = mentions(cause.message(), &table.table)
            && [SqlState::UNDEFINED_FUNCTION, SqlState::CANNOT_COERCE, SqlState::DATATYPE_MISMATCH]
                .contains(cause.code());
        // Class 42 is about names and privileges, which do not depend on the row.
        (sample.is_some() || cause.code().code().starts_with("42"))
            && !is_about_row_type
            && !cause.message().contains("pg_temp")
    };
    let attempt = async {
        if let Err(error) = admin.batch("copy the triggers", Operation::Create, &create).await {
            return Ok(untried(error));
        }
        // The row may have been deleted since it was found.
        let is_copied = sample.is_some()
            && admin.exists(what, Operation::Relay, &format!("table {stand_in}"), &[]).await?;
        match try_on_stand_in(admin, what, &change.statement, is_certain).await? {
            Ok(changed) if is_copied => require_effect(what, table, count_marks(&changed)).map(|()| None),
            Ok(_) => Ok(None),
            Err(error) => Ok(untried(error)),
        }
    };
    admin.rehearse(what, attempt).await
}

/// Fires the database's event triggers by creating a temporary table in place of a daily partition.
async fn fire_event_triggers(admin: &Admin) -> Result<Untried, Error> {
    const WHAT: &str = "create the outbox's next partitions";
    let enabled = "select from pg_event_trigger where evtenabled in ('O', 'A')";
    if !admin.exists(WHAT, Operation::Relay, enabled, &[]).await? {
        return Ok(None);
    }
    // A real partition is created by the owner of the schema. Only an error in the search path affects every role.
    let is_certain =
        |cause: &DbError| ForeignError::of(cause).is_some_and(|error| error.unqualified_name().is_some());
    let create = try_on_stand_in(admin, WHAT, "create table pg_temp.outbox_partition ()", is_certain);
    let doubtful = admin.rehearse(WHAT, create).await?;
    Ok(doubtful.err().map(|error| {
        format!(
            "the event triggers were tried with a temporary table, which failed: {}",
            error.description_and_fix().0
        )
    }))
}

/// Runs `statement` on a temporary table. Fails if `is_certain` shows that the real table would cause the same error, and
/// returns any other error as a value.
async fn try_on_stand_in(
    admin: &Admin,
    what: &str,
    statement: &str,
    is_certain: impl Fn(&DbError) -> bool,
) -> Result<Result<Vec<Row>, Error>, Error> {
    let answer = timeout(QUERY_TIMEOUT, admin.0.client.query_typed(statement, &[])).await;
    let cause = match answer.map_err(|_| Error::outage(what, "no answer in time"))? {
        Ok(rows) => return Ok(Ok(rows)),
        Err(cause) => cause,
    };
    let error = admin.classify(what, Operation::Relay, &cause).await;
    if cause.as_db_error().is_some_and(is_certain) { Err(error) } else { Ok(Err(error)) }
}
