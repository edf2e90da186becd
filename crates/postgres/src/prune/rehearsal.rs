//! Prunes or marks one row of an outbox table for `doctor`, in a transaction that is rolled back.
//!
//! The row is taken whatever its age and whether or not it is delivered, so that triggers and constraints show their
//! effect before the relay meets them.

use postrider_relay::EpochUnit;
use tokio::time::timeout;
use tokio_postgres::error::DbError;

use super::mark_published::{count_marks, update_statement};
use super::old_rows::{Conditions, FACTS, Facts, Retention};
use super::outbox::with_grants;
use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::foreign_code::ForeignError;
use crate::connect::rehearsal::require_effect;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight::untrusted_code::Access;
use crate::source::backfill::outbox_table::Outbox;
use crate::source::backfill::published_column::PublishedColumn;
use crate::sql::quote::quoted;
use crate::sql::target::RelayTarget;

/// The definitions of the enabled row triggers of the table $1 that have the event bit $2, for its temporary stand-in.
const TRIGGERS: &str = "
select replace(pg_get_triggerdef(t.oid), format(' ON %s ', c.oid::regclass), format(' ON pg_temp.%I ', c.relname))
from pg_trigger t join pg_class c on c.oid = t.tgrelid
where c.oid = $1::oid and not t.tgisinternal and t.tgenabled in ('O', 'A') and t.tgtype & 1 = 1 and t.tgtype & $2::integer <> 0";
const ON_DELETE: &str = "8";
const ON_UPDATE: &str = "16";
/// The time limit for finding an unmarked row. Without a suitable index, the search scans the whole table.
const SEARCH_LIMIT: &str = "3 s";

/// Why a rehearsal that did not fail is incomplete, if it is.
pub(crate) type Untried = Option<String>;

/// The place of a row: its table or partition, its ctid and the block number in that.
struct Sample {
    relation: u32,
    ctid: String,
    block: i64,
}

/// Deletes one row and copies it to the archive. No partition is created or dropped, because both would block inserts.
pub(crate) async fn prune(
    admin: &Admin,
    target: &RelayTarget,
    outbox: &Outbox,
    retention: &Retention,
) -> Result<Untried, Error> {
    const WHAT: &str = "prune the outbox";
    let table = &outbox.name;
    admin.require_prunable_safely(target, table, false).await?;
    let parameters = [&table.schema, &table.table, EpochUnit::split(&retention.occurred_at).0];
    let facts = admin.query(WHAT, Operation::Relay, FACTS, &parameters).await?;
    let Some(facts) = facts.first().map(Facts::of) else { return Ok(None) };
    let old = facts.old(table, retention)?;
    let untried = if facts.daily_partitions { fire_event_triggers(admin).await? } else { None };
    let archive = match target.archive() {
        Some(name) => Some(admin.archive_statement(outbox, name).await?),
        None => None,
    };
    let delivered = admin.delivered_xid(target).await?;
    let passed = admin.passed_rows(target, outbox, delivered).await?.condition;
    let delete = async {
        let quarantined = admin.quarantined_rows(outbox, delivered).await?;
        let sample = lock_sample(admin, WHAT, outbox, "true").await?;
        let (is_sample, block) = sample.as_ref().map_or(("false".to_owned(), 0), |sample| {
            (format!("o.tableoid = {} and o.ctid = '{}'", sample.relation, sample.ctid), sample.block)
        });
        let conditions = Conditions {
            old: format!("{is_sample} and {}", regardless(&old)),
            passed: regardless(&passed),
            quarantined: format!("not {}", regardless(&quarantined)),
            archive,
        };
        let statement = facts.statement(table, &conditions, &(block..block + 1), false);
        let deleted: i64 = admin.query(WHAT, Operation::Relay, &statement, &[]).await?[0].get(0);
        sample.map(|_| require_effect(WHAT, table, deleted.cast_unsigned())).transpose()
    };
    let had_row = admin.rehearse(WHAT, delete).await;
    if had_row.map_err(|error| with_grants(error, table, target.archive(), &admin.0.server.user))?.is_some() {
        return Ok(untried);
    }
    Ok(fire_triggers(admin, WHAT, outbox, ON_DELETE, |table| format!("delete from {table}"))
        .await?
        .or(untried))
}

/// Fills `outbox.published_at` in one row that lacks it.
pub(crate) async fn mark(
    admin: &Admin,
    target: &RelayTarget,
    outbox: &Outbox,
    setting: &str,
) -> Result<Untried, Error> {
    const WHAT: &str = "fill outbox.published_at";
    let column = PublishedColumn::find(outbox, setting)?;
    admin.require_trusted_code(&outbox.name, Access::Update).await?;
    let delivered = admin.delivered_xid(target).await?;
    let passed = admin.passed_rows(target, outbox, delivered).await?.condition;
    let update = async {
        admin
            .batch(WHAT, Operation::Relay, &format!("set local statement_timeout = '{SEARCH_LIMIT}'"))
            .await?;
        let sample = lock_sample(admin, WHAT, outbox, &column.is_unmarked).await?;
        admin.batch(WHAT, Operation::Relay, "set local statement_timeout = 0").await?;
        let (relation, ctid) =
            sample.as_ref().map_or((0, ""), |sample| (sample.relation, sample.ctid.as_str()));
        let statement = update_statement(outbox, &column, &regardless(&passed));
        let marked = admin.query(WHAT, Operation::Relay, &statement, &[&relation.to_string(), ctid]).await?;
        sample.map(|_| require_effect(WHAT, &outbox.name, count_marks(&marked))).transpose()
    };
    match admin.rehearse(WHAT, update).await {
        Ok(Some(())) => return Ok(None),
        Ok(None) => {}
        Err(error) if error.is_cancelled() => {
            return Ok(Some(format!("no unmarked row of {} was found within {SEARCH_LIMIT}", outbox.name)));
        }
        Err(error) => return Err(error),
    }
    fire_triggers(admin, WHAT, outbox, ON_UPDATE, |table| format!("update {table} set {}", column.assignment))
        .await
}

/// An SQL condition that evaluates `condition` and holds whatever the result is.
fn regardless(condition: &str) -> String {
    format!("(num_nulls({condition}) >= 0)")
}

/// Finds one row that matches `condition`, and locks it. Rows that are already locked are skipped.
async fn lock_sample(
    admin: &Admin,
    what: &str,
    outbox: &Outbox,
    condition: &str,
) -> Result<Option<Sample>, Error> {
    let statement = format!(
        "select o.tableoid, o.ctid::text, (o.ctid::text::point)[0]::bigint from {} o
         where {condition} limit 1 for no key update skip locked",
        outbox.from()
    );
    let rows = admin.query(what, Operation::Relay, &statement, &[]).await?;
    Ok(rows.first().map(|row| Sample { relation: row.get(0), ctid: row.get(1), block: row.get(2) }))
}

/// Without a row, a statement fires no row trigger. This copies the triggers to a temporary table with one row of nulls,
/// and runs `statement` on that. An error counts only if the nulls and the other table cannot have caused it.
async fn fire_triggers(
    admin: &Admin,
    what: &str,
    outbox: &Outbox,
    event: &str,
    statement: impl Fn(&str) -> String,
) -> Result<Untried, Error> {
    let triggers = admin.query(what, Operation::Relay, TRIGGERS, &[&outbox.oid.to_string(), event]).await?;
    if triggers.is_empty() {
        return Ok(None);
    }
    let triggers: Vec<&str> = triggers.iter().map(|row| row.get(0)).collect();
    let (table, stand_in) = (&outbox.name, format!("pg_temp.{}", quoted(&outbox.name.table)));
    let create = format!("create table {stand_in} as select (null::{table}).*; {}", triggers.join("; "));
    let fire = format!(
        "set local statement_timeout = '4s'; set constraints all immediate; {}",
        statement(&stand_in)
    );
    let untried = |error: Error| {
        let (cause, _) = error.description_and_fix();
        Some(format!(
            "{table} has no row on which to try its triggers, and on a temporary table this failed: {cause}"
        ))
    };
    let attempt = async {
        if let Err(error) = admin.batch("copy the triggers", Operation::Create, &create).await {
            return Ok(untried(error));
        }
        // Class 42 is about names and privileges, which do not depend on the row.
        let is_certain =
            |cause: &DbError| cause.code().code().starts_with("42") && !cause.message().contains("pg_temp");
        Ok(try_on_stand_in(admin, what, &fire, is_certain).await?.and_then(untried))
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
    Ok(doubtful.map(|error| {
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
) -> Result<Option<Error>, Error> {
    let answer = timeout(QUERY_TIMEOUT, admin.0.client.batch_execute(statement)).await;
    let Err(cause) = answer.map_err(|_| Error::outage(what, "no answer in time"))? else {
        return Ok(None);
    };
    let error = admin.classify(what, Operation::Relay, &cause).await;
    if cause.as_db_error().is_some_and(is_certain) { Err(error) } else { Ok(Some(error)) }
}
