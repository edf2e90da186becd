//! Backfill: sends outbox rows that the slot will never stream, because they are older than the slot or in a
//! gap. A gap stays open until its backfill has finished.
//!
//! The rows are copied into `postrider.existing` in the snapshot that the new slot exports, so each row is
//! either copied or streamed, never both, and later changes to the outbox do not affect the copy. Nothing
//! from the slot is published before every copied row is delivered or quarantined.
//!
//! A copied row keeps its number, and therefore its `postrider_position`, across restarts. That position
//! sorts after everything streamed earlier and before everything streamed later.
//!
//! A polling relay copies the rows into `postrider.captured` instead, and delivers them like any other event.

pub mod frames;
pub mod order;
mod reader;
pub mod records;
pub(crate) mod selection;

use std::time::Duration;

use postrider_relay::COPY_MARKER;

use crate::connect::admin::Admin;
use crate::connect::client::text_parameters;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::outbox_table::{Column, Outbox, create_helper_functions};
use crate::preflight;
use crate::preflight::coverage::deleted_rows::note_repair;
use crate::preflight::coverage::gap::update_gaps;
use crate::preflight::inspect::Inspection;
use crate::preflight::source_kind::Source;
use crate::source::backfill::selection::{DeliveredBefore, Selection, select_rows};
use crate::source::wal::create_slot::{SlotOptions, create_slot_exporting};
use crate::source::wal::progress::Progress;
use crate::sql::quote::{comma_list, literal};
use crate::sql::target::RelayTarget;

pub use reader::BackfillReader;
pub use selection::Backfill;

/// The size of a backfill and how much of it is done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackfillProgress {
    /// The total number of rows.
    pub rows: u64,
    /// Rows that the broker confirmed or that are quarantined.
    pub sent: u64,
}

impl BackfillProgress {
    /// The watermark at which a [`BackfillReader`] has sent every row.
    pub fn last_watermark(self) -> postrider_relay::Lsn {
        postrider_relay::Lsn(self.rows.div_ceil(reader::PAGE_ROWS))
    }

    /// Whether every row is sent.
    pub fn is_all(self) -> bool {
        self.sent >= self.rows
    }
}

/// The name of the copy operation in error messages.
const COPY_ROWS: &str = "copy the outbox rows";
/// Long enough to scan a large outbox.
const COPY_TIMEOUT: Duration = Duration::from_hours(4);

impl Inspection {
    /// The progress of the slot's backfill, if it has one.
    pub fn backfill(&self) -> Option<BackfillProgress> {
        let record = self.record.as_ref()?;
        let number = |number: i64| u64::try_from(number).unwrap_or_default();
        Some(BackfillProgress { rows: number(record.existing_rows?), sent: number(record.existing_sent?) })
    }

    /// The range of transactions that spans all of [`Self::gaps`].
    pub fn gap(&self) -> Option<DeliveredBefore> {
        let gaps = self.gaps();
        let from = gaps.iter().map(|gap| gap.from).min()?;
        let to = gaps.iter().map(|gap| gap.to.unwrap_or(u64::MAX)).max()?;
        Some(DeliveredBefore::Gap(from.to_string(), to.to_string()))
    }

    /// Fails if a backfill is unfinished, because its rows must be sent before the slot is read.
    pub fn check_backfill_done(&self, target: &RelayTarget) -> Result<(), FatalProblem> {
        let unfinished = self.backfill().filter(|progress| !progress.is_all());
        let Some(BackfillProgress { rows, sent }) = unfinished else { return Ok(()) };
        let what =
            format!("{} of {rows} rows older than the slot {} are not sent", rows - sent, target.slot());
        let why = "the backfill was interrupted, and its rows must be sent before any event from the \
            slot; resume it, or abandon it with postrider init --existing skip";
        Err(FatalProblem::new(Reason::ExistingRows, what, why).fix("postrider init --existing publish"))
    }
}

/// The error for a backfill on a slot that exists without a row in `postrider.relay`.
pub(crate) fn slot_already_exists(target: &RelayTarget) -> FatalProblem {
    let what = format!("the slot {} exists but is not recorded in postrider.relay", target.slot());
    let why = "rows older than a slot can be identified only while the slot is being created";
    FatalProblem::new(Reason::SlotUnrecorded, what, why)
        .fix("postrider slot drop --yes")
        .fix("postrider init --existing publish")
}

/// Counts all outbox rows, and as `sent` those that the backfill would skip.
pub async fn count_backfill(
    admin: &Admin,
    target: &RelayTarget,
    backfill: &Backfill,
) -> Result<BackfillProgress, Error> {
    let selection = select_rows(admin, target, backfill).await?;
    let (rows, all) = count_rows(admin, &selection, |_| "true".to_owned()).await?;
    Ok(BackfillProgress { rows: all, sent: all - rows })
}

/// Counts the rows that the backfill would send, and those of them that were probably delivered before.
pub async fn measure_backfill(
    admin: &Admin,
    target: &RelayTarget,
    backfill: &Backfill,
) -> Result<(u64, u64), Error> {
    let selection = select_rows(admin, target, backfill).await?;
    let delivered = |outbox: &Outbox| {
        format!("({}) and ({})", selection.condition(outbox), selection.probably_delivered(outbox))
    };
    count_rows(admin, &selection, delivered).await
}

/// Counts the selected rows, and the rows that satisfy `other`.
async fn count_rows(
    admin: &Admin,
    selection: &Selection,
    other: impl Fn(&Outbox) -> String,
) -> Result<(u64, u64), Error> {
    let mut counts = (0, 0);
    for outbox in &selection.outboxes {
        let statement = format!(
            "select count(*) filter (where {}), count(*) filter (where {}) from {} o",
            selection.condition(outbox),
            other(outbox),
            outbox.from()
        );
        let counted = scan(admin, &statement).await?;
        counts.0 += counted.get::<_, i64>(0).cast_unsigned();
        counts.1 += counted.get::<_, i64>(1).cast_unsigned();
    }
    Ok(counts)
}

/// Whether the table lacks the evidence to send some aggregate's rows in commit order.
pub async fn is_backfill_order_approximate(
    admin: &Admin,
    target: &RelayTarget,
    backfill: &Backfill,
) -> Result<bool, Error> {
    let selection = select_rows(admin, target, backfill).await?;
    let rows = order::in_order(&selection.outboxes, |outbox| selection.condition(outbox));
    Ok(scan(admin, &format!("select exists (select from ({rows}) e where e.approximate)")).await?.get(0))
}

/// Runs a query that reads the outbox tables and returns one row.
async fn scan(admin: &Admin, statement: &str) -> Result<tokio_postgres::Row, Error> {
    create_helper_functions(admin, "count the outbox", statement).await?;
    let row = admin.0.client.query_typed_one(statement, &[]);
    admin.with_timeout("count the outbox", Operation::Backfill, COPY_TIMEOUT, row).await
}

/// Creates the slot, then copies the older rows and records the slot in one transaction.
pub(crate) async fn create_slot_with_backfill(
    admin: &Admin,
    target: &RelayTarget,
    options: SlotOptions,
    backfill: &Backfill,
    on_progress: &mut (dyn FnMut(Progress) + Send),
) -> Result<(), Error> {
    // EXPLAIN reveals missing privileges before the slot is created.
    let selection = select_rows(admin, target, backfill).await?;
    let copy_statement = copy_statement(admin, target, &selection);
    create_helper_functions(admin, COPY_ROWS, &copy_statement).await?;
    admin.batch(COPY_ROWS, Operation::Backfill, &format!("explain {copy_statement}")).await?;
    // If the process dies before the slot is recorded, this marker shows that the backfill is incomplete.
    let marker = format!(
        "delete from postrider.existing where slot = {slot};
         insert into postrider.existing (slot, number, outbox, cells) values ({slot}, 0, 0, '{{}}')",
        slot = literal(target.slot())
    );
    admin.batch("start the backfill", Operation::Backfill, &marker).await?;
    let (exporter, snapshot) = create_slot_exporting(admin, target, options, on_progress).await?;
    let connection = admin.second_connection().await?;
    let begin =
        format!("begin isolation level repeatable read; set transaction snapshot {}", literal(&snapshot));
    connection.batch("import the slot's snapshot", Operation::Backfill, &begin).await?;
    drop(exporter);
    let rows = commit_backfill(&connection, target, backfill, Completes::SlotAndGaps, "slot_lsn - 1").await?;
    on_progress(Progress::Object { object: format!("list of {rows} existing rows"), created: true });
    Ok(())
}

/// What a backfill settles besides sending its rows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Completes {
    /// Transactions from the time of the gaps are still open, so the gaps remain.
    Nothing,
    /// The gaps are closed once the rows are sent.
    Gaps,
    /// The slot is also recorded as it is.
    SlotAndGaps,
}

/// Copies rows for a slot that already exists. Returns their number.
pub(crate) async fn backfill_slot(
    admin: &Admin,
    target: &RelayTarget,
    backfill: &Backfill,
    completes: Completes,
) -> Result<u64, Error> {
    let connection = admin.second_connection().await?;
    connection.batch(COPY_ROWS, Operation::Backfill, "begin isolation level repeatable read").await?;
    // The position is unique, because no commit record starts one byte before the end of the WAL.
    commit_backfill(&connection, target, backfill, completes, "pg_current_wal_insert_lsn() - 1").await
}

/// Copies the rows, records the backfill at the SQL expression `position`, and commits.
///
/// The open transaction is REPEATABLE READ, so it fails if another session records a gap in the meantime.
async fn commit_backfill(
    admin: &Admin,
    target: &RelayTarget,
    backfill: &Backfill,
    completes: Completes,
    position: &str,
) -> Result<u64, Error> {
    let selection = select_rows(admin, target, backfill).await?;
    let rows = copy_rows(admin, target, &selection).await?;
    let update = |columns: &str| {
        format!("update postrider.relay set {columns} where slot = {}", literal(target.slot()))
    };
    let mut statements =
        vec![update(&format!("existing_rows = {rows}, existing_sent = 0, existing_lsn = {position}"))];
    if completes == Completes::SlotAndGaps {
        preflight::record_slot(admin, Operation::Backfill, target).await?;
        // Keep the old checkpoint, in case this slot is also lost before the backfill finishes.
        statements.push(match backfill.delivered.as_ref().and_then(DeliveredBefore::transaction) {
            Some(xid) => update(&format!("confirmed_xid = {}", literal(xid))),
            None => update("confirmed_xid = null, confirmed_at = null"),
        });
    }
    if completes != Completes::Nothing {
        statements.push(update_gaps(target.slot(), r#"g || '{"copied": true}'"#, "true"));
    }
    admin.batch("record the backfill", Operation::Backfill, &(statements.join("; ") + "; commit")).await?;
    Ok(rows)
}

/// Stores each table's column list and copies the rows in order, using the open transaction's snapshot.
async fn copy_rows(admin: &Admin, target: &RelayTarget, selection: &Selection) -> Result<u64, Error> {
    let slot = literal(target.slot());
    let text = |text: &str| format!("convert_to({}, 'UTF8')", literal(text));
    let describe = |(number, outbox): (usize, &Outbox)| {
        format!(
            "insert into postrider.existing values
               ({slot}, -{number}, {}, array[{}]::bigint[]::oid[], array[{}]::bytea[])",
            outbox.oid,
            outbox.type_ids(),
            comma_list(outbox.names().map(text))
        )
    };
    let delete = format!("delete from postrider.existing where slot = {slot}");
    let statements: Vec<String> =
        [delete].into_iter().chain(selection.outboxes.iter().enumerate().map(describe)).collect();
    let statements = statements.join("; ");
    admin.batch("describe the outbox", Operation::Backfill, &statements).await?;
    run_copy(admin, &copy_statement(admin, target, selection)).await
}

/// Runs an INSERT that reads the outbox tables, and returns the number of rows.
async fn run_copy(admin: &Admin, statement: &str) -> Result<u64, Error> {
    create_helper_functions(admin, COPY_ROWS, statement).await?;
    let rows = admin.0.client.execute_typed(statement, &[]);
    admin.with_timeout(COPY_ROWS, Operation::Backfill, COPY_TIMEOUT, rows).await
}

/// Executes `sql` with the long copy timeout, because it may modify every row of the backfill.
async fn update_copies(admin: &Admin, what: &str, sql: &str, parameters: &[&str]) -> Result<(), Error> {
    admin
        .query_within(what, Operation::Backfill, COPY_TIMEOUT, sql, &text_parameters(parameters))
        .await
        .map(drop)
}

/// The statement that copies the rows.
fn copy_statement(admin: &Admin, target: &RelayTarget, selection: &Selection) -> String {
    let slot = literal(target.slot());
    let copy = |outbox: &Outbox| {
        format!(
            "select {slot}, e.number, e.outbox, {}
             from e join {} o on o.ctid = e.place and o.tableoid = e.relation where e.outbox = {}",
            outbox.bytes(admin.0.encoding),
            outbox.from(),
            outbox.oid
        )
    };
    let copies: Vec<String> = selection.outboxes.iter().map(copy).collect();
    format!(
        "with e as materialized ({})
         insert into postrider.existing (slot, number, outbox, cells) {}",
        order::in_order(&selection.outboxes, |outbox| selection.condition(outbox)),
        copies.join(" union all ")
    )
}

/// Whether `postrider.existing` holds rows for this slot.
pub async fn has_started_backfill(admin: &Admin, target: &RelayTarget) -> Result<bool, Error> {
    // The table is usually empty, and reading its size needs no privilege.
    let used = "select where pg_relation_size('postrider.existing') > 0";
    if !admin.exists("check for a backfill", Operation::Backfill, used, &[]).await? {
        return Ok(false);
    }
    let statement = include_str!("backfill/has_copies.sql");
    admin.exists("check for a backfill", Operation::Backfill, statement, &[target.slot()]).await
}

/// Deletes the copied rows of an earlier slot of the same name.
pub(crate) async fn delete_backfill(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    let (what, delete) =
        ("delete the backfill of an earlier slot", include_str!("backfill/delete_copies.sql"));
    update_copies(admin, what, delete, &[target.slot()]).await
}

/// Completes or abandons the backfill by deleting its copied rows and closing their gaps. Returns the
/// progress it had made.
pub async fn finish_backfill(admin: &Admin, target: &RelayTarget) -> Result<Option<BackfillProgress>, Error> {
    let inspection = preflight::inspect(admin, target).await?;
    let Some(sent) = inspection.backfill() else { return Ok(None) };
    let slot = literal(target.slot());
    let close_gaps = update_gaps(target.slot(), "g", r#"not g @> '{"copied": true}'"#);
    let note_repair = note_repair(&inspection, target, true).filter(|_| sent.is_all()).unwrap_or_default();
    let statements = format!(
        "begin;
         {note_repair};
         {close_gaps};
         update postrider.relay set existing_rows = existing_sent where slot = {slot};
         delete from postrider.existing where slot = {slot};
         commit"
    );
    let finish = admin.0.client.batch_execute(&statements);
    admin.with_timeout("finish the backfill", Operation::Backfill, COPY_TIMEOUT, finish).await?;
    Ok(Some(sent))
}

/// Copies the selected rows for a polling relay, ahead of the later events that it has not read yet, and closes the gaps.
///
/// The caller must have locked the relay's row in the open transaction before it made the selection.
pub(crate) async fn capture_rows(
    admin: &Admin,
    target: &RelayTarget,
    selection: &Selection,
) -> Result<u64, Error> {
    let slot = literal(target.slot());
    admin
        .query(COPY_ROWS, Operation::Backfill, include_str!("backfill/lock_poller.sql"), &[target.slot()])
        .await?;
    let start = preflight::end_of(admin, Source::Polling, target.slot()).await?.0;

    let mut copies = Vec::new();
    for outbox in &selection.outboxes {
        let number = match selection.unlisted_name(outbox, target) {
            // The relay finds the table's route through this name. The table may no longer have a trigger.
            Some(name) => {
                let statement = include_str!("backfill/number_table.sql");
                let rows =
                    admin.query(COPY_ROWS, Operation::Backfill, statement, &[target.slot(), name]).await?;
                rows.first().map_or("null", |row| row.get("number")).to_owned()
            }
            None => format!(
                "(select number from postrider.capture_triggers({slot}) where relation = {}::regclass)",
                literal(&outbox.name.to_string())
            ),
        };
        copies.push(select_copies(&number, outbox));
    }
    let copy = format!(
        "with e as materialized ({})
         insert into postrider.captured (slot, outbox, columns, cells)
         select {slot}, c.outbox, c.columns, c.cells from ({}) c (number, outbox, columns, cells) order by c.number",
        order::in_order(&selection.outboxes, |outbox| selection.condition(outbox)),
        copies.join(" union all ")
    );
    let rows = run_copy(admin, &copy).await?;
    if let Some(statement) = &selection.note_repair {
        update_copies(admin, COPY_ROWS, statement, &[]).await?;
    }
    let place = "select postrider.place_copies($1, $2::bigint)";
    update_copies(admin, COPY_ROWS, place, &[target.slot(), &start.to_string()]).await?;
    Ok(rows)
}

/// Selects the rows of one table that the query `e` lists, in the form that the trigger stores, and marks
/// them as copies. `number` is an SQL expression for the table's number.
fn select_copies(number: &str, outbox: &Outbox) -> String {
    let list = |item: fn(&Column) -> String| comma_list(outbox.columns.iter().map(item));
    format!(
        "select e.number, {number},
           (select format('%s', row({}, '{COPY_MARKER}'::text, 16))), format('%s', row({}, true))
         from e join {} o on o.ctid = e.place and o.tableoid = e.relation where e.outbox = {}",
        list(|column| format!("{}::text, {}", literal(&column.name), column.type_id)),
        list(Column::reference),
        outbox.from(),
        outbox.oid
    )
}
