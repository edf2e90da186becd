//! The database side of `postrider recover`: repairs the slot and prepares a backfill of the missed rows.
//!
//! A slot that can still be read is never dropped, because it may hold the only copy of events whose rows
//! have been deleted.

use std::time::{Duration, Instant};

use super::init::create_objects;
use super::polling::recover_polling;
use super::slot::ensure_slot;
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight::checks::RECOVER;
use crate::preflight::coverage::Mode;
use crate::preflight::coverage::gap::{Gap, update_gaps};
use crate::preflight::coverage::slot_gap::SlotGap;
use crate::preflight::source_kind::Source;
use crate::source::backfill::{Backfill, Completes};
use crate::source::wal::create_slot::SlotOptions;
use crate::source::wal::progress::Progress;
use crate::sql::quote::literal;
use crate::sql::target::RelayTarget;
use crate::{preflight, source};

const WRITERS_POLL: Duration = Duration::from_millis(100);
/// The time for checking the slot, in addition to the wait for open transactions.
const DECODING_GRACE: Duration = Duration::from_secs(10);

/// What needs to be recovered, and how.
#[derive(Clone, Debug)]
pub struct Recovery {
    /// The problem that was found.
    pub problem: FatalProblem,
    /// What happens to the slot.
    pub slot: SlotRepair,
    /// The rows to send from the table.
    pub backfill: Backfill,
}

/// What a recovery does with the slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlotRepair {
    /// The slot is healthy and only has gaps.
    None,
    /// The slot is readable but may have skipped events. It is recorded as it is.
    Keep,
    /// The slot is missing or invalidated, and a new one is created.
    Replace,
}

/// Keeps or creates the slot, or restores the polling triggers, and copies the missed rows. An invalidated slot
/// must have been dropped. [`source::finish_backfill`] closes the gaps once the rows are sent.
pub async fn repair(
    admin: &Admin,
    target: &RelayTarget,
    recovery: &Recovery,
    options: SlotOptions,
    on_progress: &mut (dyn FnMut(Progress) + Send),
) -> Result<(), Error> {
    if recovery.slot == SlotRepair::None && preflight::source(admin, target.slot()).await? == Source::Polling
    {
        return Box::pin(recover_polling(admin, target, &recovery.backfill)).await;
    }
    preflight::require_source(admin, target.slot(), Source::Wal).await?;
    if recovery.slot != SlotRepair::None {
        match create_objects(admin, target, on_progress).await {
            // An automatic recovery runs as the relay's role, which may not change the schema. It can continue
            // without those changes if the objects for the backfill exist.
            Err(Error::Stop(problem))
                if problem.reason == Reason::Rights && can_copy(admin, target).await? => {}
            result => result?,
        }
    }
    let inspection = preflight::inspect(admin, target).await?;
    if let Some(pid) = inspection.slot_holder() {
        return Err(Error::Standby { pid: Some(pid) });
    }
    if recovery.slot == SlotRepair::Keep {
        let decoding = Box::pin(async {
            let proof = source::prove_slot(admin, target, &inspection, None).await?;
            source::record_skipped_events(admin, target, &inspection, &proof).await
        });
        tokio::time::timeout(options.wait.saturating_add(DECODING_GRACE), decoding).await.map_err(|_| {
            let why = "the server needs open transactions to end before it has a snapshot; end them, or raise --wait";
            FatalProblem::new(Reason::OpenTransactions, "the slot does not decode yet", why).fix(RECOVER)
        })??;
    }
    // Record the gap first, so that it survives a crash and covers tables that have left the outbox.
    if recovery.backfill.delivered.as_ref().is_some_and(|delivered| delivered.transaction().is_some()) {
        SlotGap::Recovering.record(admin, target.slot()).await?;
        if inspection.is_upgraded() {
            let statement = include_str!("recover/record_upgrade.sql");
            let parameters = [target.slot(), &inspection.system_identifier];
            admin.execute_with("record the upgrade", Operation::Relay, statement, &parameters).await?;
        }
    }
    preflight::coverage(admin, target, Mode::Record).await?;
    if recovery.slot == SlotRepair::Replace {
        return ensure_slot(admin, target, options, Some(&recovery.backfill), on_progress).await.map(drop);
    }
    wait_for_writers(admin, target, options.wait).await?;
    let completes = if recovery.slot == SlotRepair::Keep { Completes::SlotAndGaps } else { Completes::Gaps };
    source::backfill_slot(admin, target, &recovery.backfill, completes).await.map(drop)
}

/// Copies the committed rows of a healthy slot's gaps, after [`repair`] has found open transactions. The gaps stay open.
pub async fn repair_in_part(admin: &Admin, target: &RelayTarget, backfill: &Backfill) -> Result<(), Error> {
    source::backfill_slot(admin, target, backfill, Completes::Nothing).await.map(drop)
}

/// Records every row as a gap, because rows were committed while a new relay was being set up.
pub async fn record_early_rows(admin: &Admin, slot: &str) -> Result<(), Error> {
    SlotGap::EarlyRows.record(admin, slot).await
}

/// Whether the publication and the table for a backfill's rows exist.
async fn can_copy(admin: &Admin, target: &RelayTarget) -> Result<bool, Error> {
    Ok(preflight::inspect(admin, target).await?.publication.is_some()
        && preflight::has_own_table(admin, "existing").await?)
}

/// Records everything since the last checkpoint as a gap, because another client has moved the slot.
pub async fn record_moved_slot(admin: &Admin, slot: &str) -> Result<(), Error> {
    SlotGap::Moved.record(admin, slot).await
}

/// Closes the gaps for which `dismiss` returns true, without sending their rows. Returns those gaps.
pub async fn dismiss_gaps(
    admin: &Admin,
    target: &RelayTarget,
    dismiss: impl Fn(&Gap) -> bool,
) -> Result<Vec<Gap>, Error> {
    let mut inspection = preflight::inspect(admin, target).await?;
    // A gap whose cause is not fixed would only open again.
    inspection.check(target)?;
    inspection.coverage = preflight::coverage(admin, target, Mode::Record).await?;
    // The gap of a table is not stored while the running relay passes over its rows.
    let is_stored = |gap: &Gap| gap.to.is_some();
    let gaps: Vec<Gap> =
        inspection.recoverable_gaps().into_iter().filter(is_stored).filter(dismiss).collect();
    if gaps.is_empty() {
        return Ok(gaps);
    }
    // A gap that has grown in the meantime has another end, and is kept.
    let dismissed = literal(&serde_json::to_string(&gaps).expect("a gap is plain data"));
    let keep = format!("not {dismissed}::jsonb @> jsonb_build_array(g - 'copied')");
    admin.batch("dismiss the gaps", Operation::Relay, &update_gaps(target.slot(), "g", &keep)).await?;
    Ok(gaps)
}

/// Waits for transactions that may have inserted during a gap, because their rows are not visible yet.
async fn wait_for_writers(admin: &Admin, target: &RelayTarget, limit: Duration) -> Result<(), Error> {
    let statement = include_str!("recover/open_writers.sql");
    let deadline = Instant::now() + limit;
    loop {
        let rows =
            admin.query("look for open transactions", Operation::Relay, statement, &[target.slot()]).await?;
        if rows.is_empty() {
            return Ok(());
        }
        if Instant::now() >= deadline {
            let writers: Vec<&str> = rows.iter().map(|row| row.get("writer")).collect();
            let what =
                format!("transactions from the time of the gap are still open: {}", writers.join(", "));
            let why = "their rows cannot be read before they commit; end them, or raise --wait";
            return Err(FatalProblem::new(Reason::OpenTransactions, what, why).fix(RECOVER).into());
        }
        tokio::time::sleep(WRITERS_POLL).await;
    }
}
