//! Rows of the outbox that the slot will never stream: those of before it, and those that a lost slot had not
//! delivered.
//!
//! Invariants: they are listed in the snapshot with which the new slot begins, so that each row is listed or streamed
//! and none is both; what is listed is a copy, whatever becomes of the row; until all of the list are sent nothing that
//! the slot streams is; a row keeps its number, and with it its position, however often the sending begins anew. That
//! position is its list's own: behind all that was streamed before, and ahead of what is streamed from now on.

pub(crate) mod delivered_before;
mod frames;
pub(crate) mod outbox_table;
mod reader;

use std::time::Duration;

use postrider_relay::Columns;

use crate::backfill::delivered_before::DeliveredBefore;
use crate::backfill::outbox_table::Outbox;
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight::inspect::Inspection;
use crate::preflight::relay_row;
use crate::stream::create_slot::SlotOptions;
use crate::stream::progress::Progress;
use crate::target::{RelayTarget, literal};

pub use reader::BackfillReader;

/// Which rows, and where the tables have what orders them.
#[derive(Clone, Debug)]
pub struct Backfill {
    /// The columns by role.
    pub columns: Columns,
    /// Only those that are not proven to be delivered; None for every row.
    pub delivered: Option<DeliveredBefore>,
}

/// How many there are, and how many of them are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackfillProgress {
    /// All.
    pub rows: u64,
    /// Those that were confirmed by the broker or stand in the quarantine.
    pub sent: u64,
}

impl BackfillProgress {
    /// Whether nothing is left.
    pub fn is_all(self) -> bool {
        self.sent >= self.rows
    }
}

/// Listing reads the whole outbox.
const COPY_TIMEOUT: Duration = Duration::from_secs(4 * 3600);

impl Backfill {
    fn condition(&self, outbox: &Outbox) -> String {
        self.delivered.as_ref().map_or_else(|| "true".to_owned(), |proof| proof.is_missing(outbox))
    }
}

impl Inspection {
    /// How far the sending of existing rows is; None if the slot has none.
    pub fn backfill(&self) -> Option<BackfillProgress> {
        let record = self.record.as_ref()?;
        let number = |number: i64| u64::try_from(number).unwrap_or_default();
        Some(BackfillProgress { rows: number(record.existing_rows?), sent: number(record.existing_sent?) })
    }

    /// What an earlier slot of this name may not have delivered.
    pub fn gap(&self) -> Option<DeliveredBefore> {
        let record = self.record.as_ref()?;
        Some(DeliveredBefore::Gap(record.gap_from.clone()?, record.gap_to.clone()?))
    }

    /// Whether all that was committed before the slot is settled. A relay runs all the same.
    pub fn check_no_gap(&self, target: &RelayTarget) -> Result<(), FatalProblem> {
        match self.gap() {
            None => Ok(()),
            Some(_) => Err(FatalProblem {
                reason: Reason::ExistingRows,
                what: format!("an earlier slot {} may not have delivered its last events", target.slot()),
                why: "this one was created when that was gone, and begins later; what is still in the outbox of the events \
                      between can be sent"
                    .to_owned(),
                cure: vec!["postrider recover".to_owned()],
            }),
        }
    }

    /// Whether the slot may be read: rows that come before all that it streams are sent.
    pub fn check_backfill_done(&self, target: &RelayTarget) -> Result<(), FatalProblem> {
        match self.backfill() {
            Some(BackfillProgress { rows, sent }) if sent < rows => Err(FatalProblem {
                reason: Reason::ExistingRows,
                what: format!("{} of {rows} rows of before the slot {} are not sent", rows - sent, target.slot()),
                why: "they come before every event that the slot streams, and their sending was interrupted; it goes \
                      on where it stopped, or is given up with postrider init --existing skip"
                    .to_owned(),
                cure: vec!["postrider init --existing publish".to_owned()],
            }),
            _ => Ok(()),
        }
    }
}

/// The slot was made without them, by nobody who told us.
pub(crate) fn slot_already_exists(target: &RelayTarget) -> FatalProblem {
    FatalProblem {
        reason: Reason::SlotUnrecorded,
        what: format!("the slot {} is there and is not recorded in postrider.relay", target.slot()),
        why: "which rows are older than it can only be told while it is created".to_owned(),
        cure: vec!["postrider slot drop --yes".to_owned(), "postrider init --existing publish".to_owned()],
    }
}

impl Admin {
    /// How many rows that is at this moment, and how many there are in all.
    pub async fn count_backfill(
        &self,
        target: &RelayTarget,
        backfill: &Backfill,
    ) -> Result<BackfillProgress, Error> {
        let outboxes = self.outboxes(target, &backfill.columns).await?;
        let (mut rows, mut all) = (0, 0);
        for outbox in &outboxes {
            let statement = format!(
                "select count(*) filter (where {})::text, count(*)::text from {} o",
                backfill.condition(outbox),
                outbox.from()
            );
            self.create_helper_functions("count the outbox", &statement).await?;
            let counted = self.0.client.query_typed_one(&statement, &[]);
            let counted =
                self.with_timeout("count the outbox", Operation::Backfill, COPY_TIMEOUT, counted).await?;
            let number = |column| counted.get::<_, &str>(column).parse::<u64>().unwrap_or_default();
            rows += number(0);
            all += number(1);
        }
        Ok(BackfillProgress { rows: all, sent: all - rows })
    }

    /// Creates the slot, lists the rows that were there before it, and records both at once.
    pub(crate) async fn create_slot_with_backfill(
        &self,
        target: &RelayTarget,
        options: SlotOptions,
        backfill: &Backfill,
        on_progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<(), Error> {
        // A right that is missing is better told before there is a slot.
        let outboxes = self.outboxes(target, &backfill.columns).await?;
        let copying = self.copying(target, backfill, &outboxes);
        self.create_helper_functions("list the outbox", &copying).await?;
        self.batch("list the outbox", Operation::Backfill, &format!("explain {copying}")).await?;
        // Whoever finds the slot without its record finds this, and knows that rows are missing.
        let marker = format!(
            "delete from postrider.existing where slot = {slot};
             insert into postrider.existing (slot, number, outbox, cells) values ({slot}, 0, 0, '{{}}')",
            slot = literal(target.slot())
        );
        self.batch("begin the list", Operation::Backfill, &marker).await?;
        let (exporter, snapshot) = self.create_slot_exporting(target, options, on_progress).await?;
        let second = self.second_connection().await?;
        let begin =
            format!("begin isolation level repeatable read; set transaction snapshot {}", literal(&snapshot));
        second.batch("take over the slot's snapshot", Operation::Backfill, &begin).await?;
        drop(exporter);
        let rows = second.list(target, backfill).await?;
        let names = [target.slot(), target.publication()];
        second.query("record the slot", Operation::Backfill, relay_row::WRITE, &names).await?;
        // If this slot is lost as well before they are sent, the next one knows as much as this one does.
        let proven = backfill.delivered.as_ref().and_then(DeliveredBefore::transaction);
        let proven = proven.map_or_else(|| "null".to_owned(), literal);
        let commit = format!(
            "update postrider.relay set existing_rows = {rows}, existing_sent = 0, existing_lsn = slot_lsn - 1,
               gap_from = null, gap_to = null, confirmed_xid = {proven},
               confirmed_at = case when {proven} is null then null else confirmed_at end
             where slot = {};
             commit",
            literal(target.slot())
        );
        second.batch("record the list", Operation::Backfill, &commit).await?;
        on_progress(Progress::Object { object: format!("list of {rows} existing rows"), created: true });
        Ok(())
    }

    /// Lists what an earlier slot of the name had not delivered, for a slot that was created without it; how many.
    pub async fn backfill_gap(&self, target: &RelayTarget, backfill: &Backfill) -> Result<u64, Error> {
        let second = self.second_connection().await?;
        second.batch("list the outbox", Operation::Backfill, "begin isolation level repeatable read").await?;
        let rows = second.list(target, backfill).await?;
        // No commit stands just before the end of the log.
        let commit = format!(
            "update postrider.relay set existing_rows = {rows}, existing_sent = 0,
               existing_lsn = pg_current_wal_insert_lsn() - 1, gap_from = null, gap_to = null
             where slot = {};
             commit",
            literal(target.slot())
        );
        second.batch("record the list", Operation::Backfill, &commit).await?;
        Ok(rows)
    }

    /// Copies the rows, in their order, and says which columns they have. In a transaction that sees only them.
    async fn list(&self, target: &RelayTarget, backfill: &Backfill) -> Result<u64, Error> {
        let outboxes = self.outboxes(target, &backfill.columns).await?;
        let slot = literal(target.slot());
        let text = |text: &str| format!("convert_to({}, 'UTF8')", literal(text));
        let describe = |(number, outbox): (usize, &Outbox)| {
            let names = [&outbox.name.schema, &outbox.name.table].into_iter();
            let names = names.chain(outbox.columns.iter().map(|column| &column.name)).map(|name| text(name));
            let types: Vec<String> = outbox.columns.iter().map(|column| column.type_id.to_string()).collect();
            format!(
                "insert into postrider.existing values
                   ({slot}, -{number}, {}, array[{}]::bigint[]::oid[], array[{}]::bytea[])",
                outbox.oid,
                types.join(", "),
                names.collect::<Vec<_>>().join(", ")
            )
        };
        let forget = format!("delete from postrider.existing where slot = {slot}");
        let statements: Vec<String> =
            [forget].into_iter().chain(outboxes.iter().enumerate().map(describe)).collect();
        let statements = statements.join("; ");
        self.batch("describe the outbox", Operation::Backfill, &statements).await?;
        let statement = self.copying(target, backfill, &outboxes);
        self.create_helper_functions("list the outbox", &statement).await?;
        let rows = self.0.client.execute_typed(&statement, &[]);
        self.with_timeout("list the outbox", Operation::Backfill, COPY_TIMEOUT, rows).await
    }

    /// The statement that copies the rows.
    fn copying(&self, target: &RelayTarget, backfill: &Backfill, outboxes: &[Outbox]) -> String {
        let slot = literal(target.slot());
        let copy = |outbox: &Outbox| {
            format!(
                "select {slot}, e.number, e.outbox, {}
                 from e join {} o on o.ctid = e.place and o.tableoid = e.relation where e.outbox = {}",
                outbox.bytes(self.0.encoding),
                outbox.from(),
                outbox.oid
            )
        };
        let copies: Vec<String> = outboxes.iter().map(copy).collect();
        format!(
            "with e as materialized ({})
             insert into postrider.existing (slot, number, outbox, cells) {}",
            outbox_table::in_order(outboxes, |outbox| backfill.condition(outbox)),
            copies.join(" union all ")
        )
    }

    /// Whether a list was begun for this slot, and its slot was never recorded.
    pub(crate) async fn has_started_backfill(&self, target: &RelayTarget) -> Result<bool, Error> {
        // Whoever has no right on the table may still ask for its size, and mostly it is empty.
        let used = "select where pg_relation_size('postrider.existing') > 0";
        if self.query("look for a list", Operation::Backfill, used, &[]).await?.is_empty() {
            return Ok(false);
        }
        let statement = "select from postrider.existing where slot = $1 limit 1";
        Ok(!self.query("look for a list", Operation::Backfill, statement, &[target.slot()]).await?.is_empty())
    }

    /// The slot of the list is gone, and another takes its name.
    pub(crate) async fn delete_backfill(&self, target: &RelayTarget) -> Result<(), Error> {
        let forget = format!("delete from postrider.existing where slot = {}", literal(target.slot()));
        let forgotten = self.0.client.batch_execute(&forget);
        self.with_timeout("forget the list of an earlier slot", Operation::Backfill, COPY_TIMEOUT, forgotten)
            .await
    }

    /// The sending is over, or given up: what is left of the list is not sent. Returns how far it was.
    pub async fn finish_backfill(&self, target: &RelayTarget) -> Result<Option<BackfillProgress>, Error> {
        let inspection = self.inspect(target).await?;
        let Some(sent) = inspection.backfill() else { return Ok(None) };
        let slot = literal(target.slot());
        let statements = format!(
            "begin;
             update postrider.relay set existing_rows = existing_sent where slot = {slot};
             delete from postrider.existing where slot = {slot};
             commit"
        );
        let ended = self.0.client.batch_execute(&statements);
        self.with_timeout("forget the existing rows", Operation::Backfill, COPY_TIMEOUT, ended).await?;
        Ok(Some(sent))
    }
}
