//! Runs one pass over the receipts.

use std::time::{Duration, Instant};

use postrider_relay::RowFilter;

use super::acknowledged::Acknowledged;
use super::budget::Budget;
use super::history::History;
use super::outcome::Outcome;
use super::progress::RelayProgress;
use super::queue::{Batch, Cursor, Retry};
use super::receipts::{BATCH, Unmarked, require_receipts};
use super::table::Table;
use super::{WHAT, by_key, catch_up, inference, receipts, selection, stored_events};
use crate::connect::admin::Admin;
use crate::error::Error;
use crate::prune::retry::SETTINGS;
use crate::sql::target::{RelayTarget, TableName};

/// A pass ends after this long, so that its result is reported while a backlog lasts.
const PASS_TIME: Duration = Duration::from_secs(10);

/// Counting reads every receipt, so this many failing rows are counted again only after [`RECOUNT_AFTER`].
const LARGE_BACKLOG: u64 = 10_000;
const RECOUNT_AFTER: Duration = Duration::from_secs(60);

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
    /// The tables that the session reads, which can be more than the configured ones.
    session_tables: Vec<TableName>,
    cursor: Cursor,
    progress: RelayProgress,
    /// A pass has checked the tables and the stored events without an error.
    is_prepared: bool,
    has_begun: bool,
    has_logged_status: bool,
    /// See [`Self::take_left_out_count`].
    left_out: u64,
    /// A large number of rows that could not be marked, and when they were counted.
    backlog: Option<(Unmarked, Instant)>,
}

impl Marker {
    /// Takes the result of [`with_followed_tables`](super::with_followed_tables).
    pub fn new(session: &RelayTarget) -> Self {
        Self { session_tables: session.tables().to_vec(), ..Self::default() }
    }

    /// The number of rows whose receipts were dropped since the last call, even by a pass that has failed afterwards.
    pub fn take_left_out_count(&mut self) -> u64 {
        std::mem::take(&mut self.left_out)
    }

    /// Whether a receipt or an operator's decision is waiting for a pass. This does not read the outbox.
    pub async fn has_work(&mut self, admin: &Admin, target: &RelayTarget) -> Result<bool, Error> {
        Ok(!self.is_prepared
            || self.cursor.has_receipts(admin, target.slot()).await?
            || History::read(admin, target.slot())
                .await?
                .is_some_and(|history| catch_up::is_due(&history, target)))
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
        require_receipts(admin).await?;
        if !self.has_begun {
            selection::follow(admin, target).await?;
        }
        if is_last || !self.has_begun {
            receipts::make_due(admin, target).await?;
            self.cursor = Cursor::default();
        }
        self.has_begun = true;
        self.backlog.take_if(|(_, counted_at)| is_last || counted_at.elapsed() > RECOUNT_AFTER);
        let mut tables = match Table::all(admin, target, filter).await {
            Ok(tables) => tables,
            Err(error) => {
                let unmarked =
                    Unmarked { error: Some(error.to_string()), ..self.count(admin, target.slot()).await? };
                return Ok(Pass { unmarked, ..Pass::default() });
            }
        };
        // A missing privilege on one table must not keep the rows of another from being marked.
        let problem = Box::pin(self.catch_up(admin, target, &tables)).await.err();
        let configured = tables.len();
        tables.extend(Box::pin(self.followed_tables(admin, target, filter)).await);
        let acknowledged = Acknowledged::read(admin, target).await?;
        let mut pass = Box::pin(self.consume_receipts(admin, target.slot(), &tables, acknowledged)).await?;
        let inferred = Box::pin(inference::mark_passed_rows(&tables[..configured], &mut self.progress)).await;
        pass.has_progressed |= inferred.marked > 0;
        pass.unmarked.rows += inferred.left;
        pass.unmarked.error =
            problem.map(|error| error.to_string()).or(pass.unmarked.error).or(inferred.error);
        Ok(pass)
    }

    /// Describes the tables that `init` has added. If this relay's mark does not suit one, its receipts wait for the next relay.
    async fn followed_tables<'a>(
        &self,
        admin: &'a Admin,
        target: &'a RelayTarget,
        filter: Option<&'a RowFilter>,
    ) -> Vec<Table<'a>> {
        let (Some(marking), mut tables) = (&target.marking, Vec::new()) else { return Vec::new() };
        for name in self.session_tables.iter().filter(|name| !target.tables().contains(name)) {
            tables.extend(Table::find(admin, target, marking, filter, name).await.unwrap_or_default());
        }
        tables
    }

    async fn count(&mut self, admin: &Admin, slot: &str) -> Result<Unmarked, Error> {
        if let Some((unmarked, _)) = &self.backlog {
            return Ok(unmarked.clone());
        }
        let (unmarked, trimmed) = Unmarked::count_and_trim(admin, slot, self.cursor.start).await?;
        self.left_out += trimmed;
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
    ) -> Result<(), Error> {
        let is_due = |history: &History| catch_up::is_due(history, target);
        if self.is_prepared && !History::read(admin, target.slot()).await?.as_ref().is_some_and(is_due) {
            return Ok(());
        }
        // A table that gets its first key later must not have its last deliveries sent again.
        if tables.iter().any(|table| table.key.is_none()) {
            History::update(admin, target.slot(), History::note_untracked_deliveries).await?;
        }
        for table in tables {
            table.check().await?;
        }
        stored_events::adopt(admin, target, tables).await?;
        if let Some(history) = History::read(admin, target.slot()).await?.filter(is_due) {
            catch_up::issue_receipts(admin, target, tables, &history).await?;
        }
        self.is_prepared = true;
        Ok(())
    }

    /// Alternates between new, waiting and failed receipts. The last two get another batch only if the previous one was of use.
    async fn consume_receipts(
        &mut self,
        admin: &Admin,
        slot: &str,
        tables: &[Table<'_>],
        acknowledged: Acknowledged,
    ) -> Result<Pass, Error> {
        let (mut for_new, mut for_waiting) = (Budget::for_first_attempts(), Budget::for_first_attempts());
        let mut for_failed = Budget::for_retries();
        let (started, mut has_progressed) = (Instant::now(), false);
        let (mut has_new, mut has_waiting, mut has_failed) = (true, true, true);
        self.cursor.rewind(admin, slot).await?;
        while (has_new || has_waiting || has_failed) && started.elapsed() < PASS_TIME {
            if has_new {
                let new = self.cursor.read(admin, slot, acknowledged).await?;
                has_progressed |= self.consume(admin, slot, tables, &new, &mut for_new).await?;
                self.cursor.advance(&new, acknowledged);
                has_new = new.keys.len() == BATCH && for_new.allows_statement();
            }
            if has_waiting {
                let waiting = Batch::due(admin, slot, Retry::Waiting).await?;
                let was_of_use = self.consume(admin, slot, tables, &waiting, &mut for_waiting).await?;
                has_progressed |= was_of_use;
                has_waiting = was_of_use && waiting.keys.len() == BATCH;
            }
            if has_failed {
                let failed = Batch::due(admin, slot, Retry::Failed).await?;
                let was_of_use = self.consume(admin, slot, tables, &failed, &mut for_failed).await?;
                has_progressed |= was_of_use;
                has_failed = was_of_use && failed.keys.len() == BATCH;
            }
        }
        let has_more = has_new || has_waiting || has_failed;
        Ok(Pass { unmarked: self.count(admin, slot).await?, has_progressed, has_more })
    }

    /// Applies and settles the receipts. Returns whether any of them is finished.
    async fn consume(
        &mut self,
        admin: &Admin,
        slot: &str,
        tables: &[Table<'_>],
        batch: &Batch,
        budget: &mut Budget,
    ) -> Result<bool, Error> {
        let mut outcomes = by_key::mark(tables, &batch.keys, &mut self.progress, budget).await;
        // This is normal for some applications, but it is also the only sign of a forgotten value.
        if !self.has_logged_status && outcomes.contains(&Outcome::MovedOn) {
            tracing::info!("delivered rows keep a status that is not among outbox.unpublished_values");
            self.has_logged_status = true;
        }
        batch.settle(admin, slot, &mut outcomes).await?;
        self.left_out += outcomes.iter().filter(|outcome| outcome.is_dropped()).count() as u64;
        Ok(outcomes.iter().any(Outcome::is_final))
    }
}
