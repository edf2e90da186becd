//! Checks that the slot is the one recorded in `postrider.relay`.
//!
//! PostgreSQL identifies a slot only by name. Without this check, a slot that was dropped and recreated would
//! silently skip the events committed in between.

use postrider_relay::Lsn;

use crate::error::{FatalProblem, Reason};
use crate::preflight::checks::{INIT, RECOVER};
use crate::preflight::inspect::{Inspection, RelayRow, SlotFacts};
use crate::preflight::relay_row::COPIED;
use crate::sql::quote::quoted;
use crate::sql::target::RelayTarget;

const ADOPT: &str = "postrider slot adopt --yes";
const ADOPT_EFFECT: &str = "the fix keeps the slot and records a gap, and `postrider recover` then sends what is still in the outbox";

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
        let elsewhere =
            |what: String, why: &str| Err(FatalProblem::new(Reason::SlotElsewhere, what, why).fix(ADOPT));
        if record.system_identifier == COPIED {
            return elsewhere(
                format!("the record of the slot {name} was copied from another server"),
                &format!(
                    "postrider.relay was written by logical replication or a similar tool, so its positions say nothing \
                     about the events on this server; {ADOPT_EFFECT}"
                ),
            );
        }
        if self.is_upgraded() {
            return elsewhere(
                format!("the cluster was upgraded with pg_upgrade since the slot {name} was last used"),
                "PostgreSQL does not show whether pg_upgrade migrated the slot or someone created it afterwards; the \
                 fix keeps the slot, and records a gap if the outbox has rows that it may skip",
            );
        }
        if record.system_identifier != self.system_identifier {
            return elsewhere(
                format!("the slot {name} was recorded on another cluster ({})", record.system_identifier),
                &format!(
                    "this cluster is {}, so the database was copied or restored, and events committed between the \
                     two slots are in neither; {ADOPT_EFFECT}",
                    self.system_identifier
                ),
            );
        }
        if let Some(timeline) = self.timeline.filter(|&timeline| timeline != record.timeline) {
            let proven = slot.confirmed_flush_lsn <= self.stored_delivered_lsn();
            // The oldest schema can store neither a checkpoint nor a gap, so only the server's flag is available.
            let trusted = !record.marks && slot.synced == Some(true);
            if self.is_promoted() && (proven || trusted) {
                return Ok(());
            }
            return elsewhere(
                format!("the slot {name} was recorded on timeline {}", record.timeline),
                &format!(
                    "the server is on timeline {timeline}, and nothing stored proves that the slot skips no event; \
                     after a promotion, `postrider run` resolves this by itself; otherwise {ADOPT_EFFECT}"
                ),
            );
        }
        if let Some(evidence) = self.replaced(record, slot) {
            let what = format!("the slot {name} is not the one that was recorded");
            let why = format!(
                "{evidence}, so it was advanced or recreated outside Postrider, and events committed in between \
                 were skipped; {ADOPT_EFFECT}"
            );
            return Err(FatalProblem::new(Reason::SlotReplaced, what, why).fix(ADOPT));
        }
        Ok(())
    }

    /// Whether the cluster has moved to a later timeline since the slot was recorded.
    pub(crate) fn is_promoted(&self) -> bool {
        self.record.as_ref().is_some_and(|record| {
            record.system_identifier == self.system_identifier && Some(record.timeline) < self.timeline
        })
    }

    /// Whether `pg_upgrade` has replaced the cluster since the slot was recorded. It preserves transaction ids.
    pub fn is_upgraded(&self) -> bool {
        self.record.as_ref().is_some_and(|record| {
            record.predates_table && ![&*self.system_identifier, COPIED].contains(&&*record.system_identifier)
        })
    }

    /// The last position recorded as delivered. It cannot be beyond a switch point, because the row that records it
    /// was written later and has survived the promotion.
    pub(crate) fn stored_delivered_lsn(&self) -> Option<Lsn> {
        let record = self.record.as_ref()?;
        // While `watermark` is set, `delivered_lsn` may still describe an earlier slot.
        record.watermark.or(record.delivered_lsn.max(Some(record.slot_lsn)))
    }

    fn unrecorded(&self, target: &RelayTarget, slot: &SlotFacts) -> FatalProblem {
        let name = target.slot();
        if self.publication_is_older_than(slot) {
            let what = format!("the slot {name} is not recorded in postrider.relay");
            let why = "it was created outside Postrider and may have missed events; the fix records it, and \
                delivery starts at its current position";
            return FatalProblem::new(Reason::SlotUnrecorded, what, why).fix(INIT);
        }
        let what =
            format!("the publication {} may be younger than the slot {name}", quoted(target.publication()));
        let why = format!(
            "the slot is not recorded in postrider.relay and still needs WAL from before the \
             publication was last changed; PostgreSQL 17 and older fail on that WAL, and 18 skips \
             its events; {}",
            self.loss()
        );
        FatalProblem::new(Reason::PublicationYounger, what, why).fix(RECOVER)
    }

    /// Whether the publication existed for all WAL that the slot will read. That is certain if its catalog
    /// row is older than the slot's `catalog_xmin`.
    pub(super) fn publication_is_older_than(&self, slot: &SlotFacts) -> bool {
        match (&self.publication, slot.catalog_xmin_age) {
            (Some(publication), Some(age)) => publication.xmin_age > age,
            _ => false,
        }
    }

    /// Whether the slot has passed every position that a relay has stored.
    pub(crate) fn is_beyond_limit(&self) -> bool {
        let limit = self.record.as_ref().and_then(|record| record.watermark);
        limit.is_some() && self.slot_position() > limit
    }

    /// Returns evidence that the slot was recreated or advanced by someone else. There are two independent
    /// signs:
    ///
    /// - A relay stores each position before it acknowledges it. A server crash can move the slot back, but only
    ///   another consumer or a new slot can be ahead of that position.
    ///
    /// - The number of decoded transactions only grows, and a new slot starts at 0. A server crash or statistics
    ///   reset also clears that number, so it is ignored if the reset time has changed. This is the only sign
    ///   after a relay of release 0.1 was killed, or before `init` has upgraded the schema.
    fn replaced(&self, record: &RelayRow, slot: &SlotFacts) -> Option<String> {
        let position =
            record.watermark.zip(slot.confirmed_flush_lsn).filter(|(left, current)| current > left);
        let position = position
            .map(|(left, current)| format!("it is at {current}, but the last relay left it at {left}"));
        let counted = record.decoded_txns;
        let is_comparable = record.stats_epoch == self.stats_epoch && slot.stats_reset.is_none();
        let count = slot.decoded_txns.filter(|&now| is_comparable && now < counted);
        let count = count.map(|now| {
            format!("it has decoded {now} transactions, but the recorded one had decoded {counted}")
        });
        position.into_iter().chain(count).reduce(|position, count| format!("{position}, and {count}"))
    }
}
