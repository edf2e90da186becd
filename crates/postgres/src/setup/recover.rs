//! The database side of `postrider recover`: repairs the slot and prepares a backfill of the missed rows.
//!
//! A slot that can still be read is never dropped, because it may hold the only copy of events whose rows
//! have been deleted.

use std::time::{Duration, Instant};

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight::checks::RECOVER;
use crate::preflight::coverage::Mode;
use crate::preflight::coverage::gap::{Gap, update_gaps};
use crate::preflight::source_kind::{POLLS, Source};
use crate::source::backfill::Backfill;
use crate::source::wal::create_slot::SlotOptions;
use crate::source::wal::progress::Progress;
use crate::sql::quote::literal;
use crate::sql::target::RelayTarget;

/// Lists the open transactions that began before the end of the gaps of slot $1 and write to an outbox table, or
/// to any table if none is recorded. A prepared transaction has no pid.
const OPEN_WRITERS: &str = "
select distinct coalesce('pid ' || x.pid, 'a prepared transaction')
from postrider.relay r, pg_locks x join pg_locks w using (virtualtransaction)
where r.slot = $1 and x.locktype = 'transactionid' and x.granted and age(x.transactionid) > age(r.gap_to::xid)
  and w.mode = 'RowExclusiveLock' and w.database = (select oid from pg_database where datname = current_database())
  and (to_jsonb(r) #> '{coverage,relations}' ? w.relation::text
    or to_jsonb(r) -> 'gap_details' @> jsonb_build_array(jsonb_build_object('relation', w.relation::bigint))) is not false";

const WRITERS_POLL: Duration = Duration::from_millis(100);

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

impl Admin {
    /// Keeps or creates the slot, or restores the polling triggers, and copies the missed rows. An invalidated slot
    /// must have been dropped. [`Admin::finish_backfill`] closes the gaps once the rows are sent.
    #[doc(hidden)]
    pub async fn repair(
        &self,
        target: &RelayTarget,
        recovery: &Recovery,
        options: SlotOptions,
        on_progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<(), Error> {
        if recovery.slot == SlotRepair::None && self.source(target.slot()).await? == Source::Polling {
            return Box::pin(self.recover_polling(target, &recovery.backfill)).await;
        }
        self.require_source(target.slot(), Source::Wal).await?;
        if recovery.slot != SlotRepair::None {
            match self.create_objects(target, on_progress).await {
                // An automatic recovery runs as the relay's role, which may not change the schema. It can continue
                // without those changes if the objects for the backfill exist.
                Err(Error::Stop(problem))
                    if problem.reason == Reason::Rights && self.can_copy(target).await? => {}
                result => result?,
            }
        }
        let inspection = self.inspect(target).await?;
        if let Some(pid) = inspection.slot_holder() {
            return Err(Error::Standby { pid: Some(pid) });
        }
        // Record the gap first, so that it survives a crash and covers tables that have left the outbox.
        if recovery.backfill.delivered.as_ref().is_some_and(|delivered| delivered.transaction().is_some()) {
            self.record_slot_gap(target.slot(), "true").await?;
            if inspection.is_upgraded() {
                let statement = format!(
                    "update postrider.relay set system_identifier = {}{} where slot = $1",
                    literal(&inspection.system_identifier),
                    inspection.reset_coverage_after_upgrade()
                );
                self.execute("record the upgrade", Operation::Relay, &statement, target.slot()).await?;
            }
        }
        if inspection.has_coverage {
            self.coverage(target, Mode::Record).await?;
        }
        if recovery.slot == SlotRepair::Replace {
            return self.ensure_slot(target, options, Some(&recovery.backfill), on_progress).await;
        }
        self.wait_for_writers(target, options.wait).await?;
        self.backfill_slot(target, &recovery.backfill, recovery.slot == SlotRepair::Keep).await.map(drop)
    }

    /// Whether the publication and the table for a backfill's rows exist.
    async fn can_copy(&self, target: &RelayTarget) -> Result<bool, Error> {
        Ok(self.inspect(target).await?.publication.is_some() && self.has_own_table("existing").await?)
    }

    /// Records everything since the last checkpoint as a gap, because another client has moved the slot.
    #[doc(hidden)]
    pub async fn record_moved_slot(&self, slot: &str) -> Result<(), Error> {
        self.record_slot_gap(slot, "true").await
    }

    /// Closes the gaps for which `dismiss` returns true, without sending their rows. Returns those gaps.
    pub async fn dismiss_gaps(
        &self,
        target: &RelayTarget,
        dismiss: impl Fn(&Gap) -> bool,
    ) -> Result<Vec<Gap>, Error> {
        let mut inspection = self.inspect(target).await?;
        // A gap whose cause is not fixed would only open again.
        inspection.check(target)?;
        if inspection.has_coverage {
            inspection.coverage = self.coverage(target, Mode::Record).await?;
        }
        let gaps: Vec<Gap> = inspection.gaps().into_iter().filter(dismiss).collect();
        if gaps.is_empty() {
            return Ok(gaps);
        }
        let statements = if inspection.has_coverage {
            // A gap that has grown in the meantime has another end, and is kept.
            let dismissed = literal(&serde_json::to_string(&gaps).expect("a gap is plain data"));
            let keep = format!("not {dismissed}::jsonb @> jsonb_build_array(g - 'copied')");
            update_gaps(target.slot(), "g", &keep)
        } else {
            format!(
                "update postrider.relay set gap_from = null, gap_to = null where slot = {}",
                literal(target.slot())
            )
        };
        self.batch("dismiss the gaps", Operation::Relay, &statements).await?;
        Ok(gaps)
    }

    /// Deletes the record of a slot that no longer exists, so that `prune` stops keeping rows for it. Returns
    /// false if there is no such record.
    pub async fn slot_forget(&self, slot: &str) -> Result<bool, Error> {
        let statement = &format!(
            "with forgotten as (
              delete from postrider.relay r where slot = $1 and not {POLLS} and not exists (
                select from pg_replication_slots where slot_name = $1 and database = current_database())
              returning slot),
            backfill as (delete from postrider.existing where slot in (table forgotten))
            select from forgotten"
        );
        self.exists("forget the slot", Operation::Relay, statement, &[slot]).await
    }

    /// Waits for transactions that may have inserted during a gap, because their rows are not visible yet.
    async fn wait_for_writers(&self, target: &RelayTarget, limit: Duration) -> Result<(), Error> {
        let deadline = Instant::now() + limit;
        loop {
            let rows = self
                .query("look for open transactions", Operation::Relay, OPEN_WRITERS, &[target.slot()])
                .await?;
            if rows.is_empty() {
                return Ok(());
            }
            if Instant::now() >= deadline {
                let writers: Vec<&str> = rows.iter().map(|row| row.get(0)).collect();
                let what =
                    format!("transactions from the time of the gap are still open: {}", writers.join(", "));
                let why = "their rows cannot be read before they commit; end them, or raise --wait";
                return Err(FatalProblem::new(Reason::OpenTransactions, what, why).fix(RECOVER).into());
            }
            tokio::time::sleep(WRITERS_POLL).await;
        }
    }
}
