//! The recovery planner of release 0.1, for callers of this crate. The binary decides in its own `run/recovery`.

use std::time::Duration;

use postrider_relay::Columns;

use crate::{
    Admin, Backfill, DeliveredBefore, Error, FatalProblem, Inspection, Progress, Reason, Recovery,
    RelayTarget, SlotOptions, SlotRepair, Source,
};
use crate::{preflight, setup};

impl Inspection {
    /// Plans a recovery, if one is needed. Fails for problems that a recovery does not fix. `margin` is used by
    /// [`DeliveredBefore::Time`].
    pub fn recovery(
        &self,
        target: &RelayTarget,
        columns: Columns,
        margin: Duration,
    ) -> Result<Option<Recovery>, FatalProblem> {
        let Err(problem) = self.check(target) else {
            let backfill = Backfill { columns, delivered: self.gap() };
            let problem = self.check_no_gap(target).err();
            return Ok(problem.map(|problem| Recovery { problem, slot: SlotRepair::None, backfill }));
        };
        if self.source().kind() == Source::Polling {
            if problem.reason != Reason::PublicationWithoutTable {
                return Err(problem);
            }
            let backfill = Backfill { columns, delivered: self.gap() };
            return Ok(Some(Recovery { problem, slot: SlotRepair::None, backfill }));
        }
        let slot = match problem.reason {
            Reason::NoSlot | Reason::SlotLost => SlotRepair::Replace,
            Reason::SlotReplaced
            | Reason::SlotElsewhere
            | Reason::NoPublication
            | Reason::PublicationReplaced
            | Reason::PublicationYounger => match self.check_slot(target) {
                Ok(_) => SlotRepair::Keep,
                Err(foreign) if foreign.reason == Reason::SlotKind => return Err(foreign),
                Err(_) => SlotRepair::Replace,
            },
            _ => return Err(problem),
        };
        let backfill = Backfill { columns, delivered: Some(DeliveredBefore::of(self, margin)) };
        Ok(Some(Recovery { problem, slot, backfill }))
    }
}

impl Admin {
    /// Repairs the slot and copies the missed rows. The caller then sends the backfill, and
    /// [`Admin::finish_backfill`] closes the gaps. No relay may be streaming from the slot.
    ///
    /// With polling, this also restores the triggers and closes the gaps, and any relay can deliver the rows.
    pub async fn prepare_recovery(
        &self,
        target: &RelayTarget,
        recovery: &Recovery,
        options: SlotOptions,
        on_progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<(), Error> {
        if recovery.slot == SlotRepair::Replace
            && preflight::inspect(self, target)
                .await?
                .check_slot(target)
                .is_err_and(|problem| problem.reason == Reason::SlotLost)
        {
            setup::slot_drop(self, target.slot()).await?;
        }
        setup::repair(self, target, recovery, options, on_progress).await
    }
}
