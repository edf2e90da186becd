//! Runs one pass over the receipts.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use postrider_relay::internal::{KeyColumns, SentRow};
use postrider_relay::{FollowedTable, RowFilter};

use super::acknowledged::Acknowledged;
use super::history::History;
use super::progress::RelayProgress;
use super::receipts::{BATCH, Batch, Outcome, Unmarked, keeps_receipts};
use super::row::key::TableKey;
use super::table::Table;
use super::{by_key, catch_up, inference, receipts, selection, stored_events};
use crate::connect::admin::Admin;
use crate::error::{Error, FatalProblem, Reason};
use crate::prune::retry::SETTINGS;
use crate::source;
use crate::sql::target::{Marking, RelayTarget, TableName};

const WHAT: &str = "mark the published rows";

/// A pass ends after this long, so that its result is reported while a backlog lasts.
const PASS_TIME: Duration = Duration::from_secs(10);

/// Counting reads every receipt, so this many failing rows are counted again only after [`RECOUNT_AFTER`].
const LARGE_BACKLOG: u64 = 10_000;
const RECOUNT_AFTER: Duration = Duration::from_secs(60);

/// The most rows that are remembered while receipts cannot be stored. Older ones are marked by the relay's position.
pub const REMEMBERED_MAX: usize = 100_000;

/// The target with the tables that a session reads besides the configured ones, because `init` has added them.
pub fn with_followed_tables(target: &RelayTarget, followed: &[FollowedTable]) -> RelayTarget {
    let mut tables = target.tables().to_vec();
    for table in followed {
        let name = TableName { schema: table.name.schema.to_string(), table: table.name.name.to_string() };
        if !tables.contains(&name) {
            tables.push(name);
        }
    }
    target.with_tables(tables)
}

/// A warning if the target has an archive that its delivered rows never reach.
pub fn bypassed_archive(target: &RelayTarget) -> Option<FatalProblem> {
    let archive = target.archive().filter(|_| target.marking() == Some(&Marking::Delete))?;
    let what = format!("outbox.delete_published deletes rows without copying them to {archive}");
    let why = "prune.archive_table applies only to pruning; to archive delivered rows, use prune.older_than instead";
    Some(FatalProblem::new(Reason::ExistingRows, what, why))
}

/// Returns the key of each table that has one. This needs no privilege on the tables.
pub async fn key_columns(admin: &Admin, target: &RelayTarget) -> Result<Vec<KeyColumns>, Error> {
    let mut keys = Vec::new();
    for name in target.tables() {
        if let Some(outbox) = source::describe_outbox(admin, name, target.mapping()).await? {
            keys.extend(TableKey::find(admin, target, &outbox).await?.map(|key| key.columns));
        }
    }
    Ok(keys)
}

/// Records the settings, and finds the rows of events that were stored without a key. Call it before a session sends a stored
/// event, because a delivered timer leaves no trace.
pub async fn prepare(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    selection::follow(admin, target).await?;
    if keeps_receipts(admin).await? {
        stored_events::adopt(admin, target, &Table::all(admin, target, None).await?).await?;
    }
    Ok(())
}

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
    let (mut rows, mut progress, mut failure) = (0, RelayProgress::default(), None);
    for table in Table::all(admin, target, filter).await? {
        let written = Box::pin(inference::mark(&table, &mut progress)).await?;
        rows += written.rows;
        failure = failure.or(written.errors.into_values().next());
    }
    failure.map_or(Ok(rows), |error| Err(Error::Outage(error)))
}

/// The result of [`Marker::pass`].
#[derive(Debug, Default)]
pub struct Pass {
    /// The rows that are left.
    pub unmarked: Unmarked,
    /// Whether the pass has finished any row.
    pub has_progressed: bool,
    /// Whether it has ended only because its time was up.
    pub has_more: bool,
}

/// Marks rows during one session. After a failover, a key or a position that it remembers may belong to another row.
#[derive(Default)]
pub struct Marker {
    /// The sent rows for which no receipt could be stored.
    remembered: VecDeque<SentRow>,
    progress: RelayProgress,
    /// A pass has checked the tables and the stored events without an error.
    is_prepared: bool,
    has_begun: bool,
    /// A large number of rows that could not be marked, and when they were counted.
    backlog: Option<(Unmarked, Instant)>,
}

impl Marker {
    /// Takes rows in place of [`receipts::write_receipts`], while [`keeps_receipts`] is false.
    pub fn remember(&mut self, rows: impl IntoIterator<Item = SentRow>) {
        self.remembered.extend(rows);
        self.remembered.drain(..self.remembered.len().saturating_sub(REMEMBERED_MAX));
    }

    /// Whether a receipt or an operator's decision is waiting for a pass. This does not read the outbox.
    pub async fn has_work(&self, admin: &Admin, target: &RelayTarget) -> Result<bool, Error> {
        Ok(!self.is_prepared
            || !self.remembered.is_empty()
            || keeps_receipts(admin).await?
                && (receipts::are_waiting(admin, target.slot()).await?
                    || History::read(admin, target.slot())
                        .await?
                        .is_some_and(|history| catch_up::is_due(&history, target))))
    }

    /// Whether the relay's record says that it has left out rows, so that [`super::LeftOut::find`] is worth a scan.
    pub async fn expects_left_out_rows(admin: &Admin, slot: &str) -> Result<bool, Error> {
        Ok(History::read(admin, slot).await?.is_some_and(|history| history.has_undecided_rows()))
    }

    /// Marks what can be marked now. `is_last` says that the relay has stopped. Use a dedicated connection, and discard it after
    /// an error. The future can be dropped at any point.
    pub async fn pass(
        &mut self,
        admin: &Admin,
        target: &RelayTarget,
        filter: Option<&RowFilter>,
        is_last: bool,
    ) -> Result<Pass, Error> {
        admin.set(WHAT, SETTINGS).await?;
        self.progress.begin_pass(is_last);
        let (has_receipts, mut pass) = (keeps_receipts(admin).await?, Pass::default());
        if !self.has_begun {
            selection::follow(admin, target).await?;
        }
        if has_receipts && (is_last || !self.has_begun) {
            receipts::make_due(admin, target).await?;
        }
        self.has_begun = true;
        self.backlog.take_if(|(_, counted_at)| is_last || counted_at.elapsed() > RECOUNT_AFTER);
        let tables = match Table::all(admin, target, filter).await {
            Err(error) if has_receipts => {
                pass.unmarked = self.count(admin, target.slot()).await?;
                pass.unmarked.error = Some(error.to_string());
                return Ok(pass);
            }
            tables => tables?,
        };
        // A missing privilege on one table must not keep the rows of another from being marked.
        let problem = Box::pin(self.catch_up(admin, target, &tables, has_receipts)).await.err();
        let acknowledged = Acknowledged::read(admin, target).await?;
        if has_receipts {
            pass = Box::pin(self.consume_receipts(admin, target, &tables, acknowledged)).await?;
        }
        self.consume_remembered(&tables, acknowledged, &mut pass).await;
        let mut failed = 0;
        for table in tables.iter().filter(|table| !has_receipts || table.unique_key().is_none()) {
            let error = match Box::pin(inference::mark(table, &mut self.progress)).await {
                Ok(written) => {
                    pass.has_progressed |= written.rows > 0;
                    failed += written.errors.len() as u64;
                    written.errors.into_values().next()
                }
                Err(error) => Some(error.to_string()),
            };
            pass.unmarked.error = pass.unmarked.error.or(error);
        }
        // A row that has failed here may also have a receipt.
        pass.unmarked.rows = pass.unmarked.rows.max(failed);
        pass.unmarked.error = problem.map(|error| error.to_string()).or(pass.unmarked.error);
        Ok(pass)
    }

    async fn count(&mut self, admin: &Admin, slot: &str) -> Result<Unmarked, Error> {
        if let Some((unmarked, _)) = &self.backlog {
            return Ok(unmarked.clone());
        }
        let unmarked = Unmarked::count_and_trim(admin, slot).await?;
        if unmarked.rows >= LARGE_BACKLOG && unmarked.error.is_some() {
            self.backlog = Some((unmarked.clone(), Instant::now()));
        }
        Ok(unmarked)
    }

    async fn catch_up(
        &mut self,
        admin: &Admin,
        target: &RelayTarget,
        tables: &[Table<'_>],
        has_receipts: bool,
    ) -> Result<(), Error> {
        let is_due = |history: &History| has_receipts && catch_up::is_due(history, target);
        if self.is_prepared && !History::read(admin, target.slot()).await?.as_ref().is_some_and(is_due) {
            return Ok(());
        }
        for table in tables {
            table.check().await?;
        }
        if has_receipts {
            stored_events::adopt(admin, target, tables).await?;
        }
        if let Some(history) = History::read(admin, target.slot()).await?.filter(is_due) {
            catch_up::issue_receipts(admin, target, tables, &history).await?;
        }
        self.is_prepared = true;
        Ok(())
    }

    /// Alternates between new and postponed receipts. The latter get another batch only if the previous one was of use.
    async fn consume_receipts(
        &mut self,
        admin: &Admin,
        target: &RelayTarget,
        tables: &[Table<'_>],
        acknowledged: Acknowledged,
    ) -> Result<Pass, Error> {
        let (slot, started, mut has_progressed) = (target.slot(), Instant::now(), false);
        let mut consume = async |batch: Batch| {
            let outcomes = by_key::mark(tables, &batch.keys(), &mut self.progress).await;
            batch.settle(admin, &outcomes).await?;
            has_progressed |= outcomes.contains(&Outcome::Done);
            Ok::<_, Error>(outcomes)
        };
        let (mut has_new, mut has_due) = (true, true);
        while (has_new || has_due) && started.elapsed() < PASS_TIME {
            has_new = consume(Batch::untried(admin, slot, acknowledged).await?).await?.len() == BATCH;
            if has_due {
                let outcomes = consume(Batch::due(admin, slot).await?).await?;
                has_due = outcomes.len() == BATCH && outcomes.contains(&Outcome::Done);
            }
        }
        Ok(Pass { unmarked: self.count(admin, slot).await?, has_progressed, has_more: has_new || has_due })
    }

    /// Tries each remembered row once. If that fails, the row is left to the relay's position.
    async fn consume_remembered(
        &mut self,
        tables: &[Table<'_>],
        acknowledged: Acknowledged,
        pass: &mut Pass,
    ) {
        let rows = self.remembered.iter().filter(|row| acknowledged.contains(row.position));
        let keys: Vec<_> = rows.map(|row| serde_json::from_str(&row.key).ok()).collect();
        for keys in keys.chunks(BATCH) {
            let outcomes = by_key::mark(tables, keys, &mut self.progress).await;
            for error in outcomes.iter().filter_map(Outcome::error) {
                pass.unmarked = Unmarked { rows: pass.unmarked.rows + 1, error: Some(error.to_owned()) };
            }
            pass.has_progressed = true;
        }
        self.remembered.retain(|row| !acknowledged.contains(row.position));
    }
}
