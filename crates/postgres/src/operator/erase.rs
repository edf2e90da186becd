//! Removes the data of some events from the outbox, its archive and the quarantine, and makes the relays drop those that
//! they have not stored, for `postrider erase`.

mod scope;

use postrider_relay::Columns;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::connect::admin::Admin;
use crate::connect::client::Parameter;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::operator::compat;
use crate::operator::events::{EventFilter, searchable_outboxes};
use crate::operator::quarantine_view::SCAN_TIMEOUT;
use crate::operator::requests::Withdrawal;
use crate::operator::spellings::{aggregate_hashes, id_spellings};
use crate::operator::stored_events::IS_ERASED;
use crate::preflight::schema_level::SchemaLevel;
use crate::preflight::untrusted_code::Access;
use crate::sql::quote::{quoted, text_array};
use crate::sql::state::FINAL;
use crate::sql::target::RelayTarget;
use crate::{preflight, source};

pub use scope::Scope;

const WHAT: &str = "erase the events";
const LOCK_ATTEMPTS: u32 = 20;

/// The SQL condition that the relay has not reported the result of the last decision about the row `q`.
const IS_UNSETTLED: &str = "exists (select from postrider.relay r where r.slot = q.slot
    and (q.command_id > (r.decisions_seen ->> 'id')::bigint or r.decisions_seen -> 'unsettled' @> to_jsonb(q.command_id)))";

/// Deletes the matching rows of the outbox tables and the archive, or only counts them. Returns each table's name
/// and count.
pub async fn erase_rows(
    admin: &Admin,
    target: &RelayTarget,
    columns: &Columns,
    filter: &EventFilter,
    dry_run: bool,
) -> Result<Vec<(String, u64)>, Error> {
    let mut tables = searchable_outboxes(admin, target, columns, filter).await?;
    if let Some(archive) = target.archive() {
        tables.extend(source::outbox(admin, archive, columns).await?);
    }
    tables.iter().try_for_each(|table| filter.check(table))?;
    tables.iter().try_for_each(|table| filter.check_ids(table))?;
    let mut counts = Vec::new();
    for table in &tables {
        let rows = format!("from {} o where {}", table.from(), filter.condition(table, columns));
        let statement = if dry_run {
            format!("select count(*) {rows}")
        } else {
            preflight::require_trusted_code(admin, &table.name, Access::Delete).await?;
            format!("with deleted as (delete {rows} returning 1) select count(*) from deleted")
        };
        let count = commit_separately(admin, &statement, &[]).await.map_err(|error| {
            let (name, role) = (&table.name, quoted(&admin.0.server.user));
            error.if_denied_on(&[&name.schema, &name.table], |problem| {
                problem.why = format!("role {role} may not delete from {name}");
                problem.cure = vec![
                    format!("grant usage on schema {} to {role}", quoted(&name.schema)),
                    format!("grant select, delete on {name} to {role}"),
                ];
            })
        })?;
        counts.push((table.name.to_string(), count[0].get::<_, i64>(0).cast_unsigned()));
    }
    Ok(counts)
}

/// Erases the matching quarantine rows of the relays in `scope`, or only counts them. Returns their number, how many of
/// them were undelivered, and the decision.
pub async fn erase_stored(
    admin: &Admin,
    scope: &Scope,
    filter: &EventFilter,
    dry_run: bool,
) -> Result<(u64, u64, Withdrawal), Error> {
    let others = text_array(&scope.others);
    // A repeated command waits again for the rows that the relay may still be sending.
    let is_unsettled = SchemaLevel::read(admin).await?.or_null(SchemaLevel::DECISIONS, IS_UNSETTLED);
    let erase = "postrider.erase(array_agg(q.slot), array_agg(q.commit_lsn), array_agg(q.index))";
    let statement = format!(
        "select count(*) filter (where not {IS_ERASED}) as rows, count(*) filter (where q.state not in {FINAL}) as undelivered,
           now() as at, {}
         from postrider.quarantine q
         where (not {IS_ERASED} or {is_unsettled}) and {}
           and q.slot <> all ({others})",
        if dry_run { "null" } else { erase },
        filter.stored_condition()
    );
    let result = commit_separately(admin, &statement, &[]).await.map_err(|error| {
        error.if_denied(|problem| {
            let role = quoted(&admin.0.server.user);
            problem.why = format!("role {role} may not erase quarantined events");
            problem.cure =
                vec!["postrider init --roles".to_owned(), format!("grant postrider_operator to {role}")];
        })
    })?;
    let [count, undelivered] =
        ["rows", "undelivered"].map(|column| result[0].get::<_, i64>(column).cast_unsigned());
    Ok((count, undelivered, Withdrawal { at: result[0].get("at") }))
}

/// The decision that makes the relays drop the matching events that they have not stored.
#[derive(Debug)]
pub struct Erasure {
    /// This is `None` if there is no relay, or the schema or the role lacks `postrider.erase_unstored`.
    pub withdrawal: Option<Withdrawal>,
    /// The relays that ignore the decision, and deliver or store the events.
    pub outdated: Vec<String>,
}

/// Commits an [`Erasure`].
pub async fn erase_unstored(admin: &Admin, scope: &Scope, filter: &EventFilter) -> Result<Erasure, Error> {
    let all = scope.slots();
    if !compat::may_call(admin, "erase_unstored").await? {
        return Ok(Erasure { withdrawal: None, outdated: all });
    }
    // A relay that is just starting would be taken for an outdated one.
    for slot in &all {
        compat::is_applied_at_commit(admin, slot).await?;
    }
    let ids = id_spellings(&filter.ids);
    let parameters: [Parameter<'_>; 3] = [
        (&ids, Type::TEXT_ARRAY),
        (&aggregate_hashes(&filter.aggregates), Type::BYTEA_ARRAY),
        (&all, Type::TEXT_ARRAY),
    ];
    let rows = commit_separately(admin, include_str!("erase/unstored.sql"), &parameters).await?;
    let outdated = rows.iter().filter(|row| !row.get::<_, bool>("is_followed")).map(|row| row.get("slot"));
    Ok(Erasure {
        withdrawal: rows.first().map(|row| Withdrawal { at: row.get("at") }),
        outdated: outdated.collect(),
    })
}

/// Returns how many stored events stay discarded, and how many events the broker has confirmed after all. Call this after
/// [`Withdrawal::wait`]. A schema before release 0.4 does not tell.
pub async fn erasure_outcome(admin: &Admin, erasure: Withdrawal) -> Result<Option<[u64; 2]>, Error> {
    if SchemaLevel::read(admin).await? < SchemaLevel::DECISIONS {
        return Ok(None);
    }
    let (statement, at) = (include_str!("erase/outcome.sql"), (&erasure.at as _, Type::TIMESTAMPTZ));
    let rows = admin.query_within(WHAT, Operation::Operate, SCAN_TIMEOUT, statement, &[at]).await?;
    Ok(Some(["discarded", "delivered"].map(|column| rows[0].get::<_, i64>(column).cast_unsigned())))
}

/// Returns the relays that have unsent events from before the erasure in `postrider.existing` or `postrider.captured`.
pub async fn relays_with_copies(
    admin: &Admin,
    scope: &Scope,
    erasure: Withdrawal,
) -> Result<Vec<String>, Error> {
    let mut slots =
        relays(admin, "select slot from postrider.relay where existing_sent < existing_rows", &[]).await?;
    if preflight::has_polling_schema(admin).await? {
        let statement = "select slot from postrider.relay where case when source = 'polling' then
            (postrider.polling_status(slot) ->> 'oldest_pending_seconds')::float8 > extract(epoch from clock_timestamp() - $1) end";
        slots.extend(relays(admin, statement, &[(&erasure.at, Type::TIMESTAMPTZ)]).await?);
    }
    slots.retain(|slot| !scope.others.contains(slot));
    Ok(slots)
}

async fn relays(admin: &Admin, statement: &str, parameters: &[Parameter<'_>]) -> Result<Vec<String>, Error> {
    let rows = admin.query_within(WHAT, Operation::Operate, SCAN_TIMEOUT, statement, parameters).await?;
    Ok(rows.iter().map(|row| row.get("slot")).collect())
}

/// Runs a statement, and repeats it after a lock timeout. The commit is sent only after the answer, so that the statement
/// has no effect if the command ends meanwhile.
async fn commit_separately(
    admin: &Admin,
    statement: &str,
    parameters: &[Parameter<'_>],
) -> Result<Vec<Row>, Error> {
    let mut attempts_left = LOCK_ATTEMPTS;
    loop {
        attempts_left -= 1;
        admin.begin(WHAT).await?;
        source::create_helper_functions(admin, WHAT, statement).await?;
        let result = admin.query_within(WHAT, Operation::Relay, SCAN_TIMEOUT, statement, parameters).await;
        let ended = admin.end(WHAT, if result.is_ok() { "commit" } else { "rollback" }).await;
        match result {
            Err(error) if attempts_left > 0 && error.is_conflict() => {}
            result => return result.and_then(|rows| ended.map(|()| rows)),
        }
    }
}
