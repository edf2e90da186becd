//! Checks that the slot is the one recorded in `postrider.relay`.
//!
//! PostgreSQL identifies a slot only by name. Without this check, a slot that was dropped and recreated would
//! silently skip the events committed in between.

use crate::error::{FatalProblem, Reason};
use crate::preflight::checks::{INIT, RECOVER, fatal, fatal_problem};
use crate::preflight::inspect::{Inspection, RelayRow, SlotFacts};
use crate::target::{RelayTarget, literal, quoted};

/// SQL assignments that record a gap for `postrider recover`.
const GAP: &str = ", gap_from = coalesce(gap_from, confirmed_xid, '0'::xid8), gap_to = pg_snapshot_xmax(pg_current_snapshot())";

impl Inspection {
    pub(crate) fn check_slot_identity(
        &self,
        target: &RelayTarget,
        slot: &SlotFacts,
    ) -> Result<(), FatalProblem> {
        let name = target.slot();
        let Some(record) = &self.record else {
            return Err(self.unrecorded(target, slot));
        };
        // The publication is unchanged, so any slot created after the row was written can use it.
        let accept = |identity: &str, gap: &str| {
            let slot_literal = literal(name);
            vec![format!(
                "update postrider.relay set {identity}watermark = null, decoded_txns = 0{gap} where slot = {slot_literal}"
            )]
        };
        if record.system_identifier != self.system_identifier {
            return Err(fatal_problem(
                Reason::SlotElsewhere,
                format!("the slot {name} was recorded on another cluster ({})", record.system_identifier),
                &format!(
                    "this cluster is {}, so the database was copied, restored or upgraded, and events \
                     committed between the two slots are in neither; the fix accepts that and records \
                     the current slot",
                    self.system_identifier
                ),
                accept(
                    &format!(
                        "system_identifier = {}, timeline = {}, ",
                        literal(&self.system_identifier),
                        self.timeline.unwrap_or(record.timeline)
                    ),
                    "",
                ),
            ));
        }
        let promoted = self.timeline.filter(|&timeline| timeline != record.timeline);
        if let Some(timeline) = promoted.filter(|_| slot.synced != Some(true)) {
            return Err(fatal_problem(
                Reason::SlotElsewhere,
                format!("the slot {name} was recorded on timeline {}", record.timeline),
                &format!(
                    "the server is on timeline {timeline} after a promotion or restore, and the slot \
                     was not synchronized as a failover slot, so events may have been skipped; the fix \
                     records the current slot, and `postrider recover` then sends what is still in the \
                     outbox"
                ),
                accept(&format!("timeline = {timeline}, "), GAP),
            ));
        }
        if let Some(evidence) = self.replaced(record, slot) {
            return Err(fatal_problem(
                Reason::SlotReplaced,
                format!("the slot {name} is not the one that was recorded"),
                &format!(
                    "{evidence}, so it was advanced or recreated outside Postrider, and events \
                     committed in between were skipped; the fix records the current slot, and \
                     `postrider recover` then sends what is still in the outbox"
                ),
                accept("", GAP),
            ));
        }
        Ok(())
    }

    fn unrecorded(&self, target: &RelayTarget, slot: &SlotFacts) -> FatalProblem {
        let name = target.slot();
        if self.publication_is_older_than(slot) {
            return fatal(
                Reason::SlotUnrecorded,
                &format!("the slot {name} is not recorded in postrider.relay"),
                "it was created outside Postrider and may have missed events; the fix records it, and \
                 delivery starts at its current position",
                &[INIT],
            );
        }
        fatal_problem(
            Reason::PublicationYounger,
            format!("the publication {} may be younger than the slot {name}", quoted(target.publication())),
            &format!(
                "the slot is not recorded in postrider.relay and still needs WAL from before the \
                 publication was last changed; PostgreSQL 17 and older fail on that WAL, and 18 skips \
                 its events; {}",
                self.loss()
            ),
            vec![RECOVER.to_owned()],
        )
    }

    /// Whether the publication existed for all WAL that the slot will read. That is certain if its catalog
    /// row is older than the slot's `catalog_xmin`.
    fn publication_is_older_than(&self, slot: &SlotFacts) -> bool {
        match (&self.publication, slot.catalog_xmin_age) {
            (Some(publication), Some(age)) => publication.xmin_age > age,
            _ => false,
        }
    }

    /// Returns evidence that the slot was recreated or advanced by someone else. There are two independent
    /// signs:
    ///
    /// - After a clean shutdown, the slot's position is recorded. A server crash can move it back, but only
    ///   another consumer or a new slot can be ahead of it.
    ///
    /// - While a relay runs, or after it was killed, the position is unknown, because recording it would
    ///   write WAL and move it. However, the number of decoded transactions only grows, and a new slot starts
    ///   at 0. A server crash or statistics reset also clears that number, so it is ignored if the reset time
    ///   has changed.
    ///
    /// A replacement goes unnoticed if the relay was killed and the server then crashed. PostgreSQL 14 also
    /// updates its statistics half a second late.
    fn replaced(&self, record: &RelayRow, slot: &SlotFacts) -> Option<String> {
        if let (Some(left), Some(current)) = (record.watermark, slot.confirmed_flush_lsn)
            && current > left
        {
            return Some(format!("it is at {current}, but the last relay left it at {left}"));
        }
        let counted = record.decoded_txns;
        match slot.decoded_txns {
            Some(now)
                if now < counted && record.stats_epoch == self.stats_epoch && slot.stats_reset.is_none() =>
            {
                Some(format!("it has decoded {now} transactions, but the recorded one had decoded {counted}"))
            }
            _ => None,
        }
    }
}
