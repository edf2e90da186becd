//! Marks rows without receipts: in a table without a unique key, and on a schema from before release 0.8.
//!
//! This infers delivery from transaction ids. An update gives a row a new id, so the recorded ranges and the event time must
//! exclude every row that may have been left out.

use std::collections::VecDeque;

use postrider_relay::RowFilter;
use postrider_relay::internal::SentRow;

use super::acknowledged::Acknowledged;
use super::budget::Budget;
use super::outcome::{DropCause, Outcome};
use super::progress::RelayProgress;
use super::receipts::{BATCH, Unmarked};
use super::skipped::undecided_rows;
use super::table::Table;
use super::write::write_marks;
use super::{WHAT, by_key, selection};
use crate::connect::admin::Admin;
use crate::error::Error;
use crate::prune::retry::SETTINGS;
use crate::sql::quote::literal;
use crate::sql::target::RelayTarget;

/// Bounds the memory for the rows of one scan.
const ROWS_MAX: usize = 100_000;

/// The most sent rows that are remembered on a schema without receipts. Older ones are marked by the relay's position.
pub const REMEMBERED_MAX: usize = 100_000;

/// Marks the rows that the relays have passed and that match `filter`, and returns their number. This is for a program that
/// runs the state machine itself, and therefore has no receipts.
pub async fn mark_published(
    admin: &Admin,
    target: &RelayTarget,
    filter: Option<&RowFilter>,
) -> Result<u64, Error> {
    if target.marking().is_none() {
        return Ok(0);
    }
    admin.set(WHAT, SETTINGS).await?;
    selection::assume_unchanged(admin, target).await?;
    selection::follow(admin, target).await?;
    let (mut inferred, mut progress) = (Inferred::default(), RelayProgress::default());
    for table in Table::all(admin, target, filter).await? {
        Box::pin(inferred.mark_passed_rows(&table, false, &mut progress)).await?;
    }
    inferred.unmarked.error.map_or(Ok(inferred.marked), |error| Err(Error::Outage(error)))
}

/// The state of one session.
#[derive(Default)]
pub(super) struct Inference {
    /// The sent rows for which the schema has no receipts.
    remembered: VecDeque<SentRow>,
}

impl Inference {
    pub(super) fn remember(&mut self, rows: impl IntoIterator<Item = SentRow>) {
        self.remembered.extend(rows);
        self.remembered.drain(..self.remembered.len().saturating_sub(REMEMBERED_MAX));
    }

    pub(super) fn has_remembered_rows(&self) -> bool {
        !self.remembered.is_empty()
    }

    /// Tries each remembered row once, and then goes by the relays' positions in the tables that need it.
    pub(super) async fn pass(
        &mut self,
        tables: &[Table<'_>],
        has_receipts: bool,
        acknowledged: Acknowledged,
        progress: &mut RelayProgress,
    ) -> Inferred {
        let (mut inferred, mut budget) = (Inferred::default(), Budget::for_first_attempts());
        let rows = self.remembered.iter().filter(|row| acknowledged.contains(row.position));
        let keys: Vec<_> = rows.map(|row| serde_json::from_str(&row.key).ok()).collect();
        let (mut failed, mut changed) = (0, 0);
        for keys in keys.chunks(BATCH) {
            for outcome in by_key::mark(tables, keys, progress, &mut budget).await {
                inferred.marked += u64::from(outcome.is_final());
                changed += u64::from(outcome == Outcome::Dropped(DropCause::ChangedContent));
                if let Some(error) = outcome.error() {
                    failed += 1;
                    inferred.note_error(error.to_owned());
                }
            }
        }
        // The record keeps the scan from taking those rows.
        if let Some(table) = tables.first().filter(|_| changed > 0)
            && let Err(error) = DropCause::ChangedContent
                .report(table.admin, table.target.slot(), "the outbox", changed)
                .await
        {
            inferred.note_error(error.to_string());
            return inferred;
        }
        inferred.left_out = changed;
        self.remembered.retain(|row| !acknowledged.contains(row.position));
        for table in tables.iter().filter(|table| !has_receipts || table.unique_key().is_none()) {
            if let Err(error) = Box::pin(inferred.mark_passed_rows(table, has_receipts, progress)).await {
                inferred.note_error(error.to_string());
            }
        }
        // Both attempts may have failed on the same rows.
        inferred.unmarked.rows = inferred.unmarked.rows.max(failed);
        inferred
    }
}

/// The result of [`Inference::pass`].
#[derive(Default)]
pub(super) struct Inferred {
    pub(super) marked: u64,
    pub(super) left_out: u64,
    pub(super) unmarked: Unmarked,
}

impl Inferred {
    fn note_error(&mut self, error: String) {
        self.unmarked.error.get_or_insert(error);
    }

    async fn mark_passed_rows(
        &mut self,
        table: &Table<'_>,
        has_receipts: bool,
        progress: &mut RelayProgress,
    ) -> Result<(), Error> {
        let Some(search) = passed_rows(table, has_receipts, progress).await? else { return Ok(()) };
        let mut budget = Budget::for_first_attempts();
        loop {
            let mut rows = Vec::new();
            let keep = |row| {
                if rows.len() < ROWS_MAX {
                    rows.push(row);
                }
            };
            table.for_each_selected(&search, keep).await?;
            let (before, mut left) = (self.marked, 0);
            for batch in rows.chunks(BATCH) {
                let written = write_marks(table, batch.iter().collect(), &mut budget).await?;
                self.marked += written.rows;
                left += written.errors.len() + written.postponed.len();
                if let Some(error) = written.errors.into_values().next() {
                    self.note_error(error);
                }
            }
            if rows.len() < ROWS_MAX || self.marked == before || !budget.allows_statement() {
                self.unmarked.rows += left as u64;
                return Ok(());
            }
        }
    }
}

/// Returns a query for the rows to mark, or `None` if there can be none.
async fn passed_rows(
    table: &Table<'_>,
    has_receipts: bool,
    progress: &mut RelayProgress,
) -> Result<Option<String>, Error> {
    let Table { admin, target, outbox, .. } = table;
    let mut unmarked = format!("from {} o where {}", outbox.from(), table.mark.is_unmarked);
    // A receipt knows whether its row has changed.
    if let Some(key) = table.key.as_ref().filter(|_| has_receipts) {
        let is_own = format!("x.slot = {}", literal(target.slot()));
        unmarked = format!("{unmarked} and not {}", key.is_named_in("receipt", &is_own));
    }
    // Reading the progress writes WAL, which an idle outbox should not cause.
    if table.query(&format!("select {unmarked} limit 1"), &[]).await?.is_empty() {
        return Ok(None);
    }
    let finished = progress.finished_rows(table).await?;
    let undecided = undecided_rows(admin, target.slot(), outbox).await?.unwrap_or_else(|| "false".to_owned());
    // Nothing records which rows have failed. In a fixed order, the same ones would use up the budget of every pass.
    Ok(Some(format!(
        "select {} {unmarked} and {finished} and not {undecided} order by random()",
        table.select_list()
    )))
}
