//! Marks the rows of tables without a unique key, which a receipt could not name.
//!
//! This infers delivery from transaction ids. An update gives a row a new id, so the recorded ranges and the event time must
//! exclude every row that may have been left out.

use super::budget::Budget;
use super::progress::RelayProgress;
use super::receipts::BATCH;
use super::skipped::undecided_rows;
use super::table::{RowVersion, Table};
use super::write::{Written, write_marks};
use crate::error::Error;
use crate::sql::quote::literal;

/// Bounds the memory for the rows of one scan.
const ROWS_MAX: usize = 100_000;

/// The result of marking some rows.
#[derive(Default)]
pub(super) struct Inferred {
    pub(super) marked: u64,
    /// The rows that have failed, or for which the budget did not suffice.
    pub(super) left: u64,
    /// The first error.
    pub(super) error: Option<String>,
}

impl Inferred {
    fn of(written: Written) -> Self {
        let left = (written.errors.len() + written.postponed.len()) as u64;
        Self { marked: written.rows, left, error: written.errors.into_values().next() }
    }

    fn failed(error: &Error) -> Self {
        Self { error: Some(error.to_string()), ..Self::default() }
    }

    /// Adds the result for other rows.
    fn and(self, other: Self) -> Self {
        Self {
            marked: self.marked + other.marked,
            left: self.left + other.left,
            error: self.error.or(other.error),
        }
    }

    /// Adds the result of the next scan of the same table, which has found the rows that were left again.
    fn and_rescan(self, rescan: Self) -> Self {
        Self { left: 0, ..self }.and(rescan)
    }
}

/// Marks the rows that the relays have passed, in those of the `tables` that lack a unique key. A failure in one table does
/// not affect the others.
pub(super) async fn mark_passed_rows(tables: &[Table<'_>], progress: &mut RelayProgress) -> Inferred {
    let mut inferred = Inferred::default();
    for table in tables.iter().filter(|table| table.unique_key().is_none()) {
        inferred = inferred.and(match Box::pin(search_statement(table, progress)).await {
            Ok(Some(search)) => mark_found_rows(table, &search).await,
            Ok(None) => Inferred::default(),
            Err(error) => Inferred::failed(&error),
        });
    }
    inferred
}

/// Returns a query for the rows to mark, or `None` if there can be none.
async fn search_statement(table: &Table<'_>, progress: &mut RelayProgress) -> Result<Option<String>, Error> {
    let candidates = candidates(table);
    // Reading the progress writes WAL, which an idle outbox should not cause.
    if table.query(&format!("select {candidates} limit 1"), &[]).await?.is_empty() {
        return Ok(None);
    }
    let is_finished = progress.finished_rows(table).await?;
    let is_undecided = undecided_rows(table.admin, table.target.slot(), &table.outbox).await?;
    // Nothing records which rows have failed. In a fixed order, the same ones would use up the budget of every pass.
    Ok(Some(format!(
        "select {} {candidates} and {is_finished} and not {} order by random()",
        table.select_list(),
        is_undecided.as_deref().unwrap_or("false")
    )))
}

/// FROM and WHERE clauses for the unmarked rows `o`. A row with a receipt is left to that, because the receipt knows whether
/// the row has changed.
fn candidates(table: &Table<'_>) -> String {
    let is_own = format!("x.slot = {}", literal(table.target.slot()));
    let has_receipt = table.key.as_ref().map(|key| key.is_named_in("receipt", &is_own));
    format!(
        "from {} o where {} and not {}",
        table.outbox.from(),
        table.mark.is_unmarked,
        has_receipt.as_deref().unwrap_or("false")
    )
}

/// Marks the rows that `search` finds, in as many scans as are of use.
async fn mark_found_rows(table: &Table<'_>, search: &str) -> Inferred {
    let (mut inferred, mut budget) = (Inferred::default(), Budget::for_first_attempts());
    loop {
        let rows = match scan(table, search).await {
            Ok(rows) => rows,
            Err(error) => return inferred.and(Inferred::failed(&error)),
        };
        let result = match mark(table, &rows, &mut budget).await {
            Ok(result) => result,
            Err(error) => return inferred.and(Inferred::failed(&error)),
        };
        let is_done = !needs_another_scan(rows.len(), &result, &budget);
        inferred = inferred.and_rescan(result);
        if is_done {
            return inferred;
        }
    }
}

/// Only a full scan can have omitted rows. Looking for those is of no use if nothing could be marked, or if failures have spent
/// the budget.
fn needs_another_scan(found: usize, result: &Inferred, budget: &Budget) -> bool {
    found == ROWS_MAX && result.marked > 0 && budget.allows_statement()
}

/// Returns the first [`ROWS_MAX`] rows of `search`.
async fn scan(table: &Table<'_>, search: &str) -> Result<Vec<RowVersion>, Error> {
    let mut rows = Vec::new();
    let keep = |row| {
        if rows.len() < ROWS_MAX {
            rows.push(RowVersion::of(&row));
        }
    };
    table.for_each_selected(search, keep).await?;
    Ok(rows)
}

async fn mark(table: &Table<'_>, rows: &[RowVersion], budget: &mut Budget) -> Result<Inferred, Error> {
    let mut inferred = Inferred::default();
    for batch in rows.chunks(BATCH) {
        inferred = inferred.and(Inferred::of(write_marks(table, batch.iter().collect(), budget).await?));
    }
    Ok(inferred)
}
