//! Marks or deletes delivered rows as an application's own poller did, so that its cleanup job keeps working and the poller can
//! take over again.

use std::collections::BTreeMap;

use postrider_relay::RowFilter;
use postrider_relay::internal::SentRow;
use tokio_postgres::Row;

use super::delivered::{DeliveredXid, Limits, published_xid, published_xid_after_stop, quarantined_rows};
use super::retry::{SETTINGS, retry_while_locked};
use super::skipped::undecided_rows;
use super::{selection, sent_rows};
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight::untrusted_code::Access;
use crate::source::backfill::mark::Mark;
use crate::source::backfill::outbox_table::Outbox;
use crate::sql::quote::quoted;
use crate::sql::target::{Marking, RelayTarget};
use crate::{preflight, source};

/// Each batch is its own transaction, so that row locks are short.
const FETCH_BATCH: &str = "fetch 1000 from unmarked";

/// The inputs of one pass over the unmarked rows.
#[derive(Clone, Copy, Debug, Default)]
pub struct MarkPass<'a> {
    /// Only the rows that match are marked.
    pub filter: Option<&'a RowFilter>,
    /// Rows whose events the relay has sent and acknowledged in its current session.
    pub sent: &'a [SentRow],
    /// The relay has stopped, so the pass does not wait for it.
    pub is_last: bool,
    /// The latest [`Marked::point`] of that session.
    pub earlier: Option<DeliveredXid>,
}

/// The result of a pass.
#[derive(Clone, Copy, Debug, Default)]
pub struct Marked {
    /// The number of rows that were marked.
    pub rows: u64,
    /// The point that the relays were compared with, if any row was unmarked.
    pub point: Option<DeliveredXid>,
}

/// Marks the delivered rows that match `filter`, and returns their number. See [`mark_rows`].
pub async fn mark_published(
    admin: &Admin,
    target: &RelayTarget,
    filter: Option<&RowFilter>,
) -> Result<u64, Error> {
    Ok(mark_rows(admin, target, MarkPass { filter, ..MarkPass::default() }).await?.rows)
}

/// Marks the delivered rows. Use a dedicated connection, and discard it after an error.
///
/// A mark permits deletion, so it needs proof. A row has that if it is one of [`MarkPass::sent`], or if pruning would consider
/// it delivered and it is not older than the relay. The second rule depends only on the database, so rows that were delivered
/// just before a crash are marked after the restart.
pub async fn mark_rows(admin: &Admin, target: &RelayTarget, pass: MarkPass<'_>) -> Result<Marked, Error> {
    let Some(marking) = target.marking() else { return Ok(Marked::default()) };
    let what = action(marking);
    admin.set(what, SETTINGS).await?;
    selection::follow(admin, target).await?;
    let (mut rows, mut limits) = (0, None);
    for outbox in source::outboxes(admin, target, target.mapping()).await? {
        let (table, role) = (&outbox.name, quoted(&admin.0.server.user));
        let marked = Box::pin(mark_table(admin, target, &outbox, marking, pass, &mut limits)).await;
        rows += marked.map_err(|error| {
            error.if_denied_on(&[&table.schema, &table.table], |problem| {
                // Locking a row needs UPDATE.
                let privileges =
                    if *marking == Marking::Delete { "select, update, delete" } else { "select, update" };
                problem.why = format!("role {role} must be able to read and change the outbox");
                problem.cure = vec![
                    format!("grant usage on schema {} to {role}", quoted(&table.schema)),
                    format!("grant {privileges} on {table} to {role}"),
                ];
            })
        })?;
    }
    Ok(Marked { rows, point: limits.map(|limits| limits.point) })
}

/// The name of the operation in error messages.
pub(super) fn action(marking: &Marking) -> &'static str {
    if *marking == Marking::Delete { "delete the published rows" } else { "fill outbox.published_at" }
}

/// The first table that has unmarked rows fills `limits` for the others.
async fn mark_table(
    admin: &Admin,
    target: &RelayTarget,
    outbox: &Outbox,
    marking: &Marking,
    pass: MarkPass<'_>,
    limits: &mut Option<Limits>,
) -> Result<u64, Error> {
    let (what, mark) = (action(marking), Mark::find(outbox, marking)?);
    preflight::require_trusted_code(admin, &outbox.name, Access::of(marking)).await?;
    let unmarked = format!("from {} o where {}", outbox.from(), mark.is_unmarked);
    // `published_xid` writes WAL, which an idle outbox should not cause.
    if retry_while_locked(admin, what, &format!("select {unmarked} limit 1"), &[]).await?.is_empty() {
        return Ok(0);
    }
    let limits = if let Some(limits) = limits {
        limits
    } else {
        let point = if pass.is_last {
            published_xid_after_stop(admin, target, pass.earlier).await?
        } else {
            published_xid(admin, target).await?
        };
        limits.insert(Limits::read(admin, target, point).await?)
    };
    // Check again, because the wait for the relays can take seconds.
    preflight::require_trusted_code(admin, &outbox.name, Access::of(marking))
        .await
        .map_err(|error| Error::outage(what, error))?;
    let mut delivered = limits.passed_rows(admin, outbox).await?.condition;
    if let Some(undecided) = undecided_rows(admin, target.slot(), outbox).await? {
        delivered = format!("{delivered} and not {undecided}");
    }
    let ids = sent_rows::ids_in(admin, target, outbox, pass.sent).await?;
    if let (Some(_), Some(id)) = (&ids, outbox.id_text()) {
        delivered = format!("{id} in (select json_array_elements_text($1::json)) or {delivered}");
    }
    let quarantined = quarantined_rows(admin, outbox, limits).await?;
    let mut inputs = outbox.clone();
    inputs.columns.retain(|column| pass.filter.is_some_and(|filter| filter.reads(&column.name)));
    let types: Vec<_> = inputs.columns.iter().map(|column| (&*column.name, column.type_id)).collect();
    let declare = format!(
        "declare unmarked cursor with hold for
         select o.tableoid, o.ctid::text, o.xmin::text, {} as inputs {unmarked} and ({delivered}) and not ({quarantined})",
        inputs.bytes(admin.0.encoding)
    );
    // A pooler can run each transaction in a different session, so the cursor must be used within one transaction.
    let pooled = admin.0.client.pooled;
    if pooled {
        admin.begin(what).await?;
    }
    source::create_helper_functions(admin, what, &declare).await?;
    retry_while_locked(admin, what, &declare, ids.as_deref().as_slice()).await?;
    let statement = mark_statement(outbox, &mark);
    let mut marked = 0;
    loop {
        let rows = retry_while_locked(admin, what, FETCH_BATCH, &[]).await?;
        if rows.is_empty() {
            admin.batch(what, Operation::Relay, "close unmarked").await?;
            if pooled {
                admin.end(what, "commit").await?;
            }
            return Ok(marked);
        }
        let mut by_partition = BTreeMap::<u32, (Vec<&str>, Vec<&str>)>::new();
        for row in &rows {
            if pass.filter.is_none_or(|filter| filter.matches(&types, &row.get::<_, Vec<_>>("inputs"))) {
                let (ctids, xmins) = by_partition.entry(row.get("tableoid")).or_default();
                ctids.push(row.get("ctid"));
                xmins.push(row.get("xmin"));
            }
        }
        for (partition, (ctids, xmins)) in by_partition {
            let parameters = [&*partition.to_string(), &ctids.join(" "), &xmins.join(" ")];
            marked += count_marks(&retry_while_locked(admin, what, &statement, &parameters).await?);
        }
    }
}

/// Returns a statement that marks rows of the table or partition $1. The parameter $2 lists their ctids, and $3 their
/// transaction ids, because a newer row may have reused a ctid. Pass the statement's result to [`count_marks`].
pub(super) fn mark_statement(outbox: &Outbox, mark: &Mark) -> String {
    let (table, lock) = (outbox.from(), mark.lock());
    let condition = format!(
        "o.tableoid = $1::oid and o.ctid = any (array(
           select o.ctid from {table} o where o.tableoid = $1::oid and o.ctid = any (string_to_array($2, ' ')::tid[])
             and o.xmin::text in (select unnest(string_to_array($3, ' '))) {lock}))"
    );
    mark.statement(table, &condition)
}

/// Counts the changed rows that are now marked.
pub(super) fn count_marks(changed: &[Row]) -> u64 {
    changed.iter().filter(|row| row.get::<_, Option<bool>>(0) == Some(true)).count() as u64
}

/// Describes the unmarked rows that the relay will neither send nor mark, because they are older than it. Returns nothing if
/// the search takes more than a few seconds.
pub async fn check_older_rows(admin: &Admin, target: &RelayTarget) -> Result<Vec<FatalProblem>, Error> {
    const WHAT: &str = "look for rows that are older than the relay";
    let (Some(marking), mut problems) = (target.marking(), Vec::new()) else { return Ok(Vec::new()) };
    for outbox in source::outboxes(admin, target, target.mapping()).await? {
        let Some(undecided) = undecided_rows(admin, target.slot(), &outbox).await? else { continue };
        let is_unmarked = Mark::find(&outbox, marking)?.is_unmarked;
        let search = format!("select from {} o where {is_unmarked} and {undecided} limit 1", outbox.from());
        let search = async {
            source::create_helper_functions(admin, WHAT, &search).await?;
            admin.exists(WHAT, Operation::Relay, &search, &[]).await
        };
        match admin.rehearse(WHAT, search).await {
            Ok(true) => {}
            Ok(false) => continue,
            Err(error) if error.is_cancelled() || error.is_conflict() => continue,
            Err(error) => return Err(error),
        }
        let what = format!("{} has unsent rows that may be older than the relay", outbox.name);
        let why = "the relay neither sends nor marks them, and the same applies to rows that earlier settings left out; to \
            take over from your poller, stop it and run postrider init --existing publish; otherwise send the rows with \
            postrider replay if they are needed, and then let the relay mark them with postrider init --existing skip";
        problems.push(FatalProblem::new(Reason::ExistingRows, what, why));
    }
    Ok(problems)
}
