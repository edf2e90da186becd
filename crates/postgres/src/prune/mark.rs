//! Fills `outbox.published_at` in delivered rows, so that an application's own cleanup job can delete them.

use std::collections::BTreeMap;

use postrider_relay::RowFilter;
use tokio_postgres::Row;

use super::delivered::{Limits, published_xid, quarantined_rows};
use super::retry::{SETTINGS, retry_while_locked};
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight::untrusted_code::Access;
use crate::source::backfill::outbox_table::Outbox;
use crate::source::backfill::selection::PublishedColumn;
use crate::sql::quote::quoted;
use crate::sql::target::RelayTarget;
use crate::{preflight, source};

const MARK: &str = "fill outbox.published_at";

/// Each batch is its own transaction, so that row locks are short.
const FETCH_BATCH: &str = "fetch 1000 from unmarked";

/// Marks the delivered rows that match `filter`, and returns their number. Use a dedicated connection, and
/// discard it after an error.
///
/// A mark permits deletion, so it follows the same rule as pruning. That rule depends only on the database, so rows that
/// were delivered just before a crash are marked after the restart.
pub async fn mark_published(
    admin: &Admin,
    target: &RelayTarget,
    filter: Option<&RowFilter>,
) -> Result<u64, Error> {
    let Some(setting) = target.published_at() else { return Ok(0) };
    admin.set(MARK, SETTINGS).await?;
    let (mut marked, mut limits) = (0, None);
    for outbox in source::outboxes(admin, target, target.mapping()).await? {
        let column = PublishedColumn::find(&outbox, setting)?;
        preflight::require_trusted_code(admin, &outbox.name, Access::Update).await?;
        let (table, role) = (&outbox.name, quoted(&admin.0.server.user));
        marked +=
            mark_table(admin, target, &outbox, &column, filter, &mut limits).await.map_err(|error| {
                error.if_denied_on(&[&table.schema, &table.table], |problem| {
                    problem.why = format!("role {role} must be able to read and update the outbox");
                    problem.cure = vec![
                        format!("grant usage on schema {} to {role}", quoted(&table.schema)),
                        format!("grant select, update on {table} to {role}"),
                    ];
                })
            })?;
    }
    Ok(marked)
}

/// The first table that has unmarked rows fills `limits` for the others.
async fn mark_table(
    admin: &Admin,
    target: &RelayTarget,
    outbox: &Outbox,
    column: &PublishedColumn,
    filter: Option<&RowFilter>,
    limits: &mut Option<Limits>,
) -> Result<u64, Error> {
    let unmarked = format!("from {} o where {}", outbox.from(), column.is_unmarked);
    // `delivered_xid` writes WAL, which an idle outbox should not cause.
    if retry_while_locked(admin, MARK, &format!("select {unmarked} limit 1"), &[]).await?.is_empty() {
        return Ok(0);
    }
    let limits = match limits {
        Some(limits) => limits,
        None => limits.insert(Limits::read(admin, target, published_xid(admin, target).await?).await?),
    };
    // Check again, because the wait for the relays can take seconds.
    preflight::require_trusted_code(admin, &outbox.name, Access::Update)
        .await
        .map_err(|error| Error::outage(MARK, error))?;
    let passed = limits.passed_rows(admin, outbox).await?.condition;
    let quarantined = quarantined_rows(admin, outbox, limits).await?;
    let mut inputs = outbox.clone();
    inputs.columns.retain(|column| filter.is_some_and(|filter| filter.reads(&column.name)));
    let types: Vec<_> = inputs.columns.iter().map(|column| (&*column.name, column.type_id)).collect();
    let declare = format!(
        "declare unmarked cursor with hold for
         select o.tableoid, o.ctid::text, {} {unmarked} and {passed} and not ({quarantined})",
        inputs.bytes(admin.0.encoding)
    );
    // A pooler can run each transaction in a different session, so the cursor must be used within one transaction.
    let pooled = admin.0.client.pooled;
    if pooled {
        admin.begin(MARK).await?;
    }
    source::create_helper_functions(admin, MARK, &declare).await?;
    retry_while_locked(admin, MARK, &declare, &[]).await?;
    let update = update_statement(outbox, column, &passed);
    let mut marked = 0;
    loop {
        let rows = retry_while_locked(admin, MARK, FETCH_BATCH, &[]).await?;
        if rows.is_empty() {
            admin.batch(MARK, Operation::Relay, "close unmarked").await?;
            if pooled {
                admin.end(MARK, "commit").await?;
            }
            return Ok(marked);
        }
        let mut by_partition = BTreeMap::<u32, Vec<&str>>::new();
        for row in &rows {
            if filter.is_none_or(|filter| filter.matches(&types, &row.get::<_, Vec<_>>(2))) {
                by_partition.entry(row.get(0)).or_default().push(row.get(1));
            }
        }
        for (partition, ctids) in by_partition {
            let updated =
                retry_while_locked(admin, MARK, &update, &[&partition.to_string(), &ctids.join(" ")]).await?;
            marked += count_marks(&updated);
        }
    }
}

/// Returns a statement that marks rows of the table or partition $1. The parameter $2 lists their ctids. The statement
/// checks the condition `passed` again, because a newer row may have reused a ctid. Pass its result to [`count_marks`].
pub(super) fn update_statement(outbox: &Outbox, column: &PublishedColumn, passed: &str) -> String {
    let (table, PublishedColumn { is_unmarked, assignment }) = (outbox.from(), column);
    format!(
        "update {table} o set {assignment} where o.tableoid = $1::oid and o.ctid = any (array(
           select o.ctid from {table} o where {is_unmarked} and {passed} and o.tableoid = $1::oid
             and o.ctid = any (string_to_array($2, ' ')::tid[]) for no key update skip locked))
         returning not ({is_unmarked})"
    )
}

/// Counts the updated rows that are now marked. An updated row can remain unmarked if a trigger restores the old value.
pub(super) fn count_marks(updated: &[Row]) -> u64 {
    updated.iter().filter(|row| row.get::<_, Option<bool>>(0) == Some(true)).count() as u64
}
