//! `recover.auto`: repairs the slot and prepares the backfill of a gap before a session starts.
//!
//! Each step is stored in the database, and the gap is closed last. Any relay can therefore continue after a crash.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use postrider_postgres::{
    Admin, BackfillProgress, DeliveredBefore, Error, GapCause, Inspection, Reason, RelayTarget, SlotOptions,
};
use postrider_relay::{Columns, Lsn};
use tracing::{info, warn};

use crate::config::Config;
use crate::metrics::Metrics;

/// How long one attempt waits for open transactions.
const TRANSACTION_WAIT: Duration = Duration::from_secs(60);
/// The pause after a repair has failed for a reason that needs an operator. Each attempt interrupts the stream.
const RETRY_AFTER: Duration = Duration::from_secs(300);

/// The settings and state of automatic recovery.
pub(super) struct Repair {
    columns: Columns,
    options: SlotOptions,
    metrics: Arc<Metrics>,
    failed_at: Mutex<Option<Instant>>,
    /// A slot whose WAL turned out to be missing, although `pg_replication_slots` may show it as valid.
    unreadable: Mutex<Option<SlotStart>>,
}

/// Where decoding of a slot starts. This distinguishes the slot from a replacement with the same name.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct SlotStart {
    timeline: i32,
    restart_lsn: Lsn,
}

impl SlotStart {
    pub(super) fn of(inspection: &Inspection) -> Option<Self> {
        Some(Self { timeline: inspection.timeline?, restart_lsn: inspection.slot.as_ref()?.restart_lsn? })
    }
}

impl Repair {
    /// Returns `None` if automatic recovery is off.
    pub(super) fn new(config: &Config, metrics: &Arc<Metrics>) -> Option<Self> {
        if config.recover.auto && !config.outbox.only.is_empty() {
            warn!(
                "recover.auto is ignored because outbox.only is set: the filtered columns may change after the insert, \
                 so only `postrider recover` can select the rows"
            );
            return None;
        }
        config.recover.auto.then(|| Self {
            columns: config.outbox.columns(),
            options: SlotOptions { wait: TRANSACTION_WAIT, failover: config.recover.failover },
            metrics: Arc::clone(metrics),
            failed_at: Mutex::default(),
            unreadable: Mutex::default(),
        })
    }

    /// Whether a repair can fix a fatal problem of this kind.
    pub(super) fn fixes(reason: Reason) -> bool {
        matches!(reason, Reason::NoSlot | Reason::SlotLost | Reason::SlotReplaced | Reason::SlotElsewhere)
    }

    /// Called when streaming from `slot` has failed. Returns whether the next connection attempt may repair it.
    pub(super) fn on_fatal(&self, reason: Reason, slot: SlotStart) -> bool {
        if reason == Reason::SlotLost {
            return self.unreadable.lock().replace(slot) != Some(slot);
        }
        Self::fixes(reason)
    }

    /// Whether there is something to repair that needs no decision by an operator.
    pub(super) fn is_due(&self, target: &RelayTarget, inspection: &Inspection) -> bool {
        let gaps = inspection.gaps();
        let needed = match inspection.check(target) {
            Ok(()) => !gaps.is_empty(),
            // Without a checkpoint from this cluster, the slot is new or the database is a copy.
            Err(problem) => {
                Self::fixes(problem.reason)
                    && matches!(
                        DeliveredBefore::of(inspection, Duration::ZERO),
                        DeliveredBefore::Transaction(_)
                    )
            }
        };
        needed
            && gaps.iter().all(|gap| gap.cause != GapCause::TableAdded)
            && self.failed_at.lock().is_none_or(|at| at.elapsed() >= RETRY_AFTER)
    }

    /// Repairs what is due. The caller must hold the recovery lock or the polling lease.
    ///
    /// A problem that needs an operator is only logged. The relay then behaves as it does without `recover.auto`: it
    /// streams if the slot is usable, and exits otherwise.
    pub(super) async fn run(&self, admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
        match self.try_run(admin, target).await {
            Err(Error::Stop(problem)) if problem.reason == Reason::OpenTransactions => {
                Err(Error::Outage(format!("{}: {}", problem.what, problem.why)))
            }
            Err(Error::Stop(problem)) => {
                warn!("automatic recovery failed: {problem}");
                *self.failed_at.lock() = Some(Instant::now());
                Ok(())
            }
            result => result,
        }
    }

    async fn try_run(&self, admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
        let inspection = admin.inspect(target).await?;
        if let Some(pid) = inspection.slot.as_ref().and_then(|slot| slot.active_pid) {
            return Err(Error::Standby { pid: Some(pid) });
        }
        let unreadable = *self.unreadable.lock();
        if unreadable.is_some() && unreadable == SlotStart::of(&inspection) {
            admin.slot_drop(target.slot()).await?;
        } else if let Err(problem) = inspection.check(target)
            && matches!(problem.reason, Reason::SlotReplaced | Reason::SlotElsewhere)
            && self.is_due(target, &inspection)
        {
            warn!("adopting the slot because recover.auto is set: {}", problem.what);
            admin.adopt_slot(target, &inspection, admin.assess_slot(target, &inspection).await?).await?;
        }
        let inspection = admin.inspect(target).await?;
        match inspection.backfill().filter(|_| inspection.check(target).is_ok()).map(BackfillProgress::is_all)
        {
            Some(true) => drop(admin.finish_backfill(target).await?),
            // The session will send the pending backfill first.
            Some(false) => return Ok(()),
            None => {}
        }
        let inspection = admin.inspect(target).await?;
        if self.is_due(target, &inspection)
            && let Some(recovery) = inspection.recovery(target, self.columns.clone(), Duration::ZERO)?
        {
            info!("preparing a recovery: {}", recovery.problem.what);
            admin.prepare_recovery(target, &recovery, self.options, &mut |_| {}).await?;
            self.metrics.count_recovery();
            let rows = admin.inspect(target).await?.backfill().map_or(0, |backfill| backfill.rows);
            warn!(
                rows,
                "recovering automatically because {}: rows not known to be delivered are sent from the outbox; events \
                 whose rows were deleted cannot be recovered",
                recovery.problem.what
            );
            if rows == 0 {
                admin.finish_backfill(target).await?;
            }
        }
        Ok(())
    }
}
