//! Removes the data of some events from the outbox, its archive and the quarantine, for `postrider erase`.

use postrider_relay::Columns;
use tokio_postgres::Row;

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::operator::canonical_uuid;
use crate::operator::events::{EventFilter, searchable_outboxes};
use crate::operator::quarantine_view::SCAN_TIMEOUT;
use crate::operator::requests::decision::Withdrawal;
use crate::operator::stored_events::IS_ERASED;
use crate::preflight::coverage::table_array;
use crate::preflight::source_kind::Source;
use crate::preflight::untrusted_code::Access;
use crate::prune::delivered::WRITE_WAL;
use crate::sql::quote::{literal, quoted, text_array};
use crate::sql::state::FINAL;
use crate::sql::target::RelayTarget;
use crate::{preflight, source};

const WHAT: &str = "erase the events";
const LOCK_ATTEMPTS: u32 = 20;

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
        let count = commit_separately(admin, &statement).await.map_err(|error| {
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

/// Erases the matching quarantine rows of all relays, or only counts them. Returns their number, how many of
/// them were undelivered, and the decision. An id that is not a UUID names another event for a relay that reads other tables.
pub async fn erase_stored(
    admin: &Admin,
    target: &RelayTarget,
    filter: &EventFilter,
    dry_run: bool,
) -> Result<(u64, u64, Withdrawal), Error> {
    let local_ids = text_array(filter.ids.iter().filter(|id| canonical_uuid(id).is_none()));
    let rows = format!(
        "from postrider.quarantine q where not {IS_ERASED} and {}
           and (q.outbox_id = any ({local_ids}) and q.slot in (
             select r.slot from postrider.relay r, jsonb_each(r.coverage -> 'relations') e
             where r.slot <> {} group by r.slot having every(e.value ->> 'table' <> all ({})))) is not true",
        filter.stored_condition(),
        literal(target.slot()),
        table_array(target)
    );
    let undelivered = format!("select count(*) {rows} and q.state not in {FINAL}");
    let undelivered = commit_separately(admin, &undelivered).await?[0].get::<_, i64>(0).cast_unsigned();
    let result = if dry_run {
        "count(*)"
    } else {
        "postrider.erase(array_agg(q.slot), array_agg(q.commit_lsn), array_agg(q.index))"
    };
    let statement = format!("select {result} as rows, now() as at {rows}");
    let result = commit_separately(admin, &statement).await.map_err(|error| {
        error.if_denied(|problem| {
            let role = quoted(&admin.0.server.user);
            problem.why = format!("role {role} may not erase quarantined events");
            problem.cure =
                vec!["postrider init --roles".to_owned(), format!("grant postrider_operator to {role}")];
        })
    })?;
    let count = result[0].get::<_, i64>("rows").cast_unsigned();
    Ok((count, undelivered, Withdrawal { at: result[0].get("at") }))
}

/// Returns each relay's name, and a position after all events that have been committed for it.
pub async fn relay_ends(admin: &Admin) -> Result<Vec<(String, postrider_relay::Lsn)>, Error> {
    let mut ends = Vec::new();
    for row in
        admin.query(WHAT, Operation::Operate, "select slot from postrider.relay order by 1", &[]).await?
    {
        let slot: String = row.get(0);
        let end = preflight::source_end(admin, &slot).await?;
        ends.push((slot, end));
    }
    admin.query(WHAT, Operation::Operate, WRITE_WAL, &[]).await?;
    Ok(ends)
}

/// Whether the relay has no unfinished backfill, and no event left to read before this position. A missing or invalidated
/// slot has none, because its replacement starts later.
pub async fn has_passed(admin: &Admin, slot: &str, end: postrider_relay::Lsn) -> Result<bool, Error> {
    let source = preflight::source_for(admin, Operation::Operate, slot).await?;
    let statement = format!(
        "select from postrider.relay r
         where r.slot = $1 and (r.existing_sent < r.existing_rows) is not true and ({} >= '{end}' or {} and not exists (
           select from pg_replication_slots
           where slot_name = $1 and database = current_database() and wal_status is distinct from 'lost'))",
        source.confirmed_sql(slot),
        source == Source::Wal
    );
    admin.exists(WHAT, Operation::Operate, &statement, &[slot]).await
}

/// Runs a statement, and repeats it after a lock timeout. The commit is sent only after the answer, so that the statement
/// has no effect if the command ends meanwhile.
async fn commit_separately(admin: &Admin, statement: &str) -> Result<Vec<Row>, Error> {
    let mut attempts_left = LOCK_ATTEMPTS;
    loop {
        attempts_left -= 1;
        admin.begin(WHAT).await?;
        source::create_helper_functions(admin, WHAT, statement).await?;
        let result = admin.query_within(WHAT, Operation::Relay, SCAN_TIMEOUT, statement, &[]).await;
        let ended = admin.end(WHAT, if result.is_ok() { "commit" } else { "rollback" }).await;
        match result {
            Err(error) if attempts_left > 0 && error.is_conflict() => {}
            result => return result.and_then(|rows| ended.map(|()| rows)),
        }
    }
}
