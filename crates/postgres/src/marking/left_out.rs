//! Finds the unmarked rows that the relay will neither send nor mark, so that an operator can decide about them.

use std::collections::BTreeSet;

use postrider_relay::{RowFilter, ShellCommand};
use serde::Serialize;
use tokio_postgres::Row;

use super::history::History;
use super::row::key::has_receipts;
use super::selection::{follow, marked_column};
use super::skipped::{Skipped, undecided_rows};
use super::table::{Table, place};
use crate::connect::admin::Admin;
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight;
use crate::preflight::inspect::Inspection;
use crate::prune::delivered::own_limits;
use crate::setup::own_poller::{is_active, is_unused, pending_events};
use crate::source::backfill::records::Records;
use crate::sql::state::FINAL;
use crate::sql::target::RelayTarget;

/// Bounds the memory for the rows that are looked at twice.
const REMEMBERED_MAX: usize = 10_000;

/// Who looks for the rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// A warning, which is omitted if a table cannot be searched within a few seconds.
    Warning,
    /// `status`. Unlike a warning, it fails if a table cannot be searched in time.
    Status,
    /// A command that acts on the result. It takes as long as it needs, and may read the slot of a stopped relay.
    Decision,
}

/// The rows of one table that were left out.
#[derive(Clone, Debug, Serialize)]
pub struct LeftOut {
    /// Whether the relay is certain not to have sent them, so that another backfill repeats nothing.
    #[serde(skip)]
    pub can_be_backfilled: bool,
    /// The table's name.
    pub table: String,
    /// A lower bound for their number.
    pub rows: u64,
    /// The id of one of them.
    #[serde(skip)]
    example: Option<String>,
}

impl LeftOut {
    /// Searches each table. The result is empty while a gap or a backfill has to be dealt with first.
    pub async fn find(
        admin: &Admin,
        target: &RelayTarget,
        filter: Option<&RowFilter>,
        purpose: Purpose,
    ) -> Result<Vec<Self>, Error> {
        let (tables, mut found) = (Table::all(admin, target, filter).await?, Vec::new());
        if tables.is_empty() {
            return Ok(found);
        }
        let inspection = preflight::inspect(admin, target).await?;
        if inspection.check(target).and(inspection.check_backfill_done(target)).is_err()
            || !inspection.gaps().is_empty()
        {
            return Ok(found);
        }
        let Some(history) = History::read(admin, target.slot()).await? else { return Ok(found) };
        let has_receipts = has_receipts(admin, "select").await?;
        // The relay is about to write the receipts of rows that are given up.
        if has_receipts
            && history.marking.is_some()
            && !history.newly_given_up().is_empty()
            && purpose != Purpose::Decision
        {
            return Ok(found);
        }
        let is_tracked = has_receipts
            && inspection.backfill().is_some()
            && tracks_all_deliveries(&tables, &history).await?;
        // `init` sets a relay up again if it has never run.
        let can_be_backfilled = is_tracked || matches!(is_unused(admin, target, &inspection).await, Ok(true));
        // `status` should answer at once, and only a row that has lost its receipt is likely to be recent.
        let waits = is_active(&inspection) && (purpose != Purpose::Status || history.has_dropped_receipts);
        for table in &tables {
            let Some(condition) = untracked_rows(table, has_receipts).await? else { continue };
            match Box::pin(Search { table, condition, purpose }.count(&inspection, waits)).await {
                Ok((0, _)) => {}
                Ok((rows, example)) => found.push(Self {
                    can_be_backfilled,
                    table: table.outbox.name.to_string(),
                    rows,
                    example,
                }),
                Err(error)
                    if purpose == Purpose::Warning && (error.is_cancelled() || error.is_conflict()) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }

    /// Like [`Self::find`], but reads the tables only if the relay's record says that it may have left rows out. A search that
    /// fails is an error only if the relay is known to have done so.
    pub async fn for_status(
        admin: &Admin,
        target: &RelayTarget,
        filter: Option<&RowFilter>,
    ) -> Result<Vec<Self>, Error> {
        if target.marking.is_none() {
            return Ok(Vec::new());
        }
        let Some(history) = History::read(admin, target.slot()).await?.filter(History::has_undecided_rows)
        else {
            return Ok(Vec::new());
        };
        let found = Box::pin(Self::find(admin, target, filter, Purpose::Status)).await;
        if history.has_dropped_receipts { found } else { Ok(found.unwrap_or_default()) }
    }

    /// Checks [`Self::can_be_backfilled`] again, after the relay has delivered its pending events. The receipts that it
    /// could not apply are compared with their rows too.
    pub async fn can_still_be_backfilled(admin: &Admin, target: &RelayTarget) -> Result<bool, Error> {
        let Some(history) = History::read(admin, target.slot()).await? else { return Ok(false) };
        let tables = Table::all(admin, target, None).await?;
        for table in &tables {
            let Some(key) = table.unique_key() else { return Ok(false) };
            let changed = format!(
                "select from {} o where {} and {} limit 1",
                table.outbox.from(),
                table.mark.is_unmarked,
                key.has_differing_receipt(target.slot())
            );
            if !table.query(&changed, &[]).await?.is_empty() {
                return Ok(false);
            }
        }
        tracks_all_deliveries(&tables, &history).await
    }

    /// Describes the rows, and the commands that decide about them.
    pub fn problem(&self) -> FatalProblem {
        let what = format!(
            "{} has unsent rows that may be older than the relay or its settings, or were changed after their insert (at least {})",
            self.table, self.rows
        );
        let replay = self.example.as_ref().map_or_else(
            || "postrider replay".to_owned(),
            |id| format!("a command such as {}", ShellCommand::new("postrider replay").option("--id", id)),
        );
        let why = if self.can_be_backfilled {
            "the relay neither sends nor marks them; to send them, stop the relay and your poller, and run postrider init --existing \
             publish; to mark them without sending them, run postrider init --existing skip".to_owned()
        } else {
            format!(
                "the relay does not know whether they were delivered, so it neither sends nor marks them; send those that \
                 consumers lack with {replay}, and let the relay mark the rest with postrider init --existing skip"
            )
        };
        FatalProblem::new(Reason::ExistingRows, what, why)
    }
}

/// Lets the relay mark the rows that it has left out, although they were not sent.
pub async fn give_up_left_out_rows(
    admin: &Admin,
    target: &RelayTarget,
    filter: Option<&RowFilter>,
) -> Result<(), Error> {
    if target.marking.is_some() {
        follow(admin, target).await?;
    }
    History::update(admin, target.slot(), History::give_up).await?;
    // The recorded ranges lack the rows that were updated since. A container may run this command at every start, so a
    // range is added only if it is needed.
    match LeftOut::find(admin, target, filter, Purpose::Decision).await {
        Ok(found) if !found.is_empty() => Skipped::Existing.record(admin, target.slot()).await,
        Err(Error::Stop(problem)) => {
            tracing::warn!("rows that were updated after they were left out are not given up: {problem}");
            Ok(())
        }
        result => result.map(drop),
    }
}

/// Whether each row that was delivered or given up has a mark, or a receipt that a backfill recognizes.
async fn tracks_all_deliveries(tables: &[Table<'_>], history: &History) -> Result<bool, Error> {
    let Some(record) = history.marking.as_ref().filter(|record| record.since_set_up) else {
        return Ok(false);
    };
    for table in tables {
        let Some(key) = table.unique_key().filter(|_| record.column == marked_column(table.target)) else {
            return Ok(false);
        };
        let with_former_key = format!(
            "select from postrider.receipt where slot = $1 and row_key ->> 'table' = $2 and not {} limit 1",
            key.describes_sql("row_key")
        );
        if !table.query(&with_former_key, &[table.target.slot(), &key.columns.table]).await?.is_empty() {
            return Ok(false);
        }
    }
    Ok(history.newly_given_up().is_empty())
}

/// An SQL condition for the unmarked rows that are either left out or still pending. `None` means that none is left out.
async fn untracked_rows(table: &Table<'_>, has_receipts: bool) -> Result<Option<String>, Error> {
    let Table { admin, target, outbox, .. } = table;
    let mut terms = vec![table.mark.is_unmarked.clone()];
    if !has_receipts || table.unique_key().is_none() {
        let Some(undecided) = undecided_rows(admin, target.slot(), outbox).await? else { return Ok(None) };
        terms.push(undecided);
    }
    terms.extend(
        table.key.iter().filter(|_| has_receipts).map(|key| format!("not {}", key.is_tracked(target.slot()))),
    );
    let records = Records::of(admin, target).await?.and_then(|records| records.of_row(outbox));
    terms.extend(records.map(|records| format!("not exists (select {records} and q.state not in {FINAL})")));
    Ok(Some(terms.join(" and ")))
}

/// Tells the left-out rows of one table from the pending ones, by looking before and after the relay has caught up.
struct Search<'a> {
    table: &'a Table<'a>,
    condition: String,
    purpose: Purpose,
}

impl Search<'_> {
    /// Counts the rows that are certain not to be pending, and returns the id of one. `waits` gives the relay a few seconds
    /// to catch up.
    async fn count(self, inspection: &Inspection, waits: bool) -> Result<(u64, Option<String>), Error> {
        let Table { admin, target, outbox, .. } = self.table;
        let (mut all, mut seen) = (0_u64, BTreeSet::new());
        self.scan("false", |row| {
            all += 1;
            if seen.len() < REMEMBERED_MAX {
                seen.insert(place(&row));
            }
        })
        .await?;
        if all == 0 {
            return Ok((0, None));
        }
        // A relay that reaches this position has read every row of the first scan, however old the oldest transaction is.
        let end = preflight::source_end(admin, target.slot()).await?;
        let Ok(limits) = own_limits(admin, target, waits).await? else {
            return Ok((0, None));
        };
        let has_caught_up = preflight::confirmed(admin, target).await? >= Some(end);
        let (mut rows, mut example) = (0, None);
        self.scan(&limits.passed_rows(admin, outbox).await?.condition, |row| {
            if row.get("is_passed") || has_caught_up && seen.contains(&place(&row)) {
                (rows, example) = (rows + 1, row.get("id"));
            }
        })
        .await?;
        if rows == 0 && self.purpose == Purpose::Decision {
            // A stopped relay has not passed a row that was updated since.
            let pending = pending_events(admin, target, inspection).await?.filter(|pending| pending.is_exact);
            rows = pending.map_or(0, |pending| all.saturating_sub(pending.events));
        }
        Ok((rows, example))
    }

    async fn scan(&self, is_passed: &str, visit: impl FnMut(Row)) -> Result<(), Error> {
        let Self { table, condition, purpose } = self;
        let query = format!(
            "select {}, {is_passed} as is_passed, {} as id from {} o where {condition}",
            table.select_list(),
            table.outbox.id_text().as_deref().unwrap_or("null::text"),
            table.outbox.from()
        );
        let scan = table.for_each_selected(&query, visit);
        if *purpose == Purpose::Decision { scan.await } else { table.admin.rehearse(table.what, scan).await }
    }
}
