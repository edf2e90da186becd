//! Compares receipts with their rows, and marks those that still have the content that was sent.

use postrider_relay::RowKey;
use tokio_postgres::Row;

use super::budget::Budget;
use super::outcome::{DropCause, Outcome};
use super::progress::RelayProgress;
use super::row::key::{Lookup, TableKey};
use super::table::{RowVersion, Table};
use super::write::write_marks;
use crate::error::Error;
use crate::sql::quote::{literal, quoted};

/// Returns a row if a relay other than $1 may read the table with OID $2.
const IS_SHARED: &str = "select from postrider.relay r
    where r.slot <> $1 and (r.coverage -> 'relations' ? $2) is not false";

/// What a row is to a receipt with its key. If several rows have that key, the greatest value counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Verdict {
    /// There is no row, or one with other content that is finished, filtered or tracked for another event.
    Missing,
    /// It is marked or filtered.
    NothingToDo,
    MovedOn,
    Changed,
    Ready,
    Waiting,
}

/// The result of one search.
struct Found {
    /// One for each receipt.
    verdicts: Vec<Verdict>,
    /// The rows that can be marked, each with the index of its receipt.
    ready: Vec<(usize, RowVersion)>,
}

/// Returns an outcome for each of the `receipts`. They have the columns of `key` and have hashed the same columns, and
/// either all or none were read from events.
pub(super) async fn apply(
    table: &Table<'_>,
    key: &TableKey,
    receipts: &[RowKey],
    progress: &mut RelayProgress,
    budget: &mut Budget,
) -> Result<Vec<Outcome>, Error> {
    let statement = search_statement(table, key, &receipts[0], progress).await?;
    let found = match search(table, &statement, receipts).await {
        Ok(found) => found,
        Err(error) => return Err(with_schema_grants(table, key, error).await),
    };
    let outcome = |verdict: &Verdict| match verdict {
        // The row may still exist, with a converted key.
        Verdict::Missing if key.lookup == Lookup::Printed => Outcome::Dropped(DropCause::UnusableKey),
        _ => verdict.outcome(),
    };
    let mut outcomes: Vec<_> = found.verdicts.iter().map(outcome).collect();
    let written = write_marks(table, found.ready.iter().map(|(_, row)| row).collect(), budget).await?;
    if written.is_complete {
        return Ok(outcomes);
    }
    // Only a second look shows which rows were skipped, and why.
    let again = search(table, &statement, receipts).await?;
    for (at, _) in &found.ready {
        // A row that is missing now has been deleted as published.
        outcomes[*at] = again.verdicts[*at].max(Verdict::NothingToDo).outcome();
    }
    for (at, row) in again.ready {
        outcomes[at] = match written.errors.get(&row.place) {
            Some(error) => Outcome::Failed(error.clone()),
            None if written.postponed.contains(&row.place) => Outcome::Postponed,
            None => Outcome::Failed(format!(
                "a row of {} is locked by another transaction, or a trigger undoes its mark",
                table.outbox.name
            )),
        };
    }
    Ok(outcomes)
}

/// Returns a query for the rows of the receipts in $1, with the columns that [`Verdict::of`] reads.
async fn search_statement(
    table: &Table<'_>,
    key: &TableKey,
    example: &RowKey,
    progress: &mut RelayProgress,
) -> Result<String, Error> {
    let Table { admin, target, outbox, mark, .. } = table;
    let is_own = format!("x.slot = {}", literal(target.slot()));
    let (is_stored, current) = (key.is_named_in("quarantine", "true"), table.key.as_ref().unwrap_or(key));
    let is_tracked =
        format!("({} or {})", current.has_receipt(target.slot()), current.is_named_in("quarantine", &is_own));
    // A receipt says nothing about another relay, and one that was taken from the table may name a pending event.
    let is_shared = !table.query(IS_SHARED, &[target.slot(), &outbox.oid.to_string()]).await?.is_empty();
    let is_from_events = example.hash.is_some();
    let is_ready = match (is_from_events, is_shared) {
        (true, false) => format!("not {is_stored}"),
        (true, true) => progress.finished_rows(table).await?,
        // The receipt of the row's event knows what was sent, so it decides first.
        (false, _) => {
            let has_better =
                key.is_named_in("receipt", &format!("{is_own} and x.row_key ->> 'hash' is not null"));
            format!("{} and not {has_better}", progress.finished_rows(table).await?)
        }
    };
    // Without an index on the key, the poller's partial index may be the only one.
    let candidates = if key.lookup == Lookup::Join { mark.is_unmarked.as_str() } else { "true" };
    Ok(format!(
        "select {}, given.number, ({}) as is_marked, ({}) is true as is_unmarked, c.is_changed,
           case when c.is_changed then {is_tracked} else false end as is_tracked, ({is_ready}) is true as is_ready
         from {}, lateral (select {} is false offset 0) c (is_changed)
         where {candidates} order by given.number",
        table.select_list(),
        mark.is_marked,
        mark.is_unmarked,
        key.join(admin, outbox).await?,
        key.content.matches_like(example, "given.row_key"),
    ))
}

async fn search(table: &Table<'_>, statement: &str, receipts: &[RowKey]) -> Result<Found, Error> {
    let mut found = Found { verdicts: vec![Verdict::Missing; receipts.len()], ready: Vec::new() };
    let keys = serde_json::to_string(receipts).map_err(|error| Error::outage(table.what, error))?;
    let visit = |row: Row| {
        let at = usize::try_from(row.get::<_, i64>("number") - 1).expect("the numbers begin with 1");
        let verdict = Verdict::of(table, &receipts[at], &row);
        found.verdicts[at] = found.verdicts[at].max(verdict);
        if verdict == Verdict::Ready {
            found.ready.push((at, RowVersion::of(&row)));
        }
    };
    table.for_each(statement, &[&keys], visit).await?;
    Ok(found)
}

/// Adds the fix if the role may not use the schema of a key's type, such as that of `citext`.
async fn with_schema_grants(table: &Table<'_>, key: &TableKey, mut error: Error) -> Error {
    let role = quoted(&table.admin.0.server.user);
    let schemas = key.used_schemas(table.admin, &table.outbox).await.unwrap_or_default();
    for schema in schemas.iter().filter(|schema| **schema != table.outbox.name.schema) {
        error = error.if_denied_on(&[schema], |problem| {
            problem.why = format!("the key of {} has a type from that schema", table.outbox.name);
            problem.cure = vec![format!("grant usage on schema {} to {role}", quoted(schema))];
        });
    }
    error
}

impl Verdict {
    fn of(table: &Table<'_>, receipt: &RowKey, row: &Row) -> Self {
        let has = |name: &str| row.get::<_, bool>(name);
        if has("is_changed") {
            let is_unsent = has("is_unmarked") && !has("is_tracked") && table.is_selected(row);
            return if is_unsent { Self::Changed } else { Self::Missing };
        }
        // The filter has accepted the content that the relay has read.
        let is_selected = receipt.hash.is_some() || table.is_selected(row);
        if has("is_marked") || !is_selected {
            Self::NothingToDo
        } else if !has("is_unmarked") {
            Self::MovedOn
        } else if has("is_ready") {
            Self::Ready
        } else {
            Self::Waiting
        }
    }

    /// The outcome once the ready rows are marked.
    fn outcome(self) -> Outcome {
        match self {
            Self::Missing => Outcome::Missing,
            Self::NothingToDo | Self::Ready => Outcome::Done,
            Self::MovedOn => Outcome::MovedOn,
            Self::Changed => Outcome::Dropped(DropCause::ChangedContent),
            Self::Waiting => Outcome::Waiting,
        }
    }
}
