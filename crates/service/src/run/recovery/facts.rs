//! What the server reports, reduced to what a decision depends on.

use std::time::{Duration, Instant};

use postrider_postgres::source::SlotProof;
use postrider_postgres::{
    Continuity, DeliveredBefore, FatalProblem, GapCause, Inspection, Reason, RelayTarget, Source,
};

/// The state of a relay's source at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Facts {
    pub(crate) at: Instant,
    /// The source that the database records.
    pub(crate) source: Source,
    /// The first check that fails, if any.
    pub(crate) problem: Option<Reason>,
    pub(crate) slot: Slot,
    pub(crate) holder: Option<Holder>,
    pub(crate) promotion: Option<Promotion>,
    /// The problem is that decoding skips events, although the slot's position is right.
    pub(crate) skips_events: bool,
    pub(crate) backfill: Option<Backfill>,
    pub(crate) gaps: Option<Gaps>,
    /// Whether a checkpoint from this cluster is stored. A new slot and a copied database have none.
    pub(crate) has_checkpoint: bool,
    /// Every transaction below this id has ended.
    pub(crate) ended_below: u64,
}

/// The slot that has the relay's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Slot {
    Missing,
    /// It belongs to another consumer.
    Foreign,
    /// The WAL that it needs is gone.
    Invalidated,
    Readable,
}

/// Another process that has the slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holder {
    /// This server process reads or creates it.
    Reading(i32),
    /// A relay waits at a transaction that the server cannot send.
    Blocked {
        /// The server process of that relay.
        pid: i32,
        /// Whether it has delivered everything before that transaction.
        is_settled: bool,
    },
}

impl Holder {
    /// The server process that holds the slot.
    pub fn pid(self) -> i32 {
        let (Self::Reading(pid) | Self::Blocked { pid, .. }) = self;
        pid
    }
}

/// The server was promoted since a relay last used the slot. The variants say whether the slot is known to skip nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Promotion {
    Proven,
    Unproven,
}

/// Rows that were copied from the outbox for sending.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Backfill {
    Unsent,
    /// All are sent, but the copies remain and their gaps are open.
    Sent,
}

/// The open gaps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Gaps {
    /// The end of the latest gap, which changes when another one opens.
    pub(crate) end: Option<u64>,
    pub(crate) has_replaced_slot: bool,
    pub(crate) has_added_table: bool,
    /// They have been open since the database was restored from a dump.
    pub(crate) are_restored: bool,
}

/// What further queries and the process's memory add to an inspection. The default adds nothing.
#[derive(Default)]
pub(crate) struct Evidence {
    /// The schema of a polling relay was dropped.
    pub(crate) dropped_schema: Option<FatalProblem>,
    /// Streaming from this slot has failed for good, although the server may show it as valid.
    pub(crate) unreadable: Option<FatalProblem>,
    /// The record comes from a dump. It keeps its checkpoint, but all rows have new transaction ids.
    pub(crate) is_restored: bool,
    pub(crate) blocked_relay: Option<Holder>,
    /// Rows that were copied for a backfill still exist.
    pub(crate) has_copies: bool,
    /// The assessment of a promoted slot.
    pub(crate) continuity: Option<Continuity>,
    /// Whether decoding skips events. This is checked only if nothing else is wrong with the slot.
    pub(crate) proof: Option<SlotProof>,
}

impl Facts {
    /// A healthy source that nobody uses.
    pub(crate) fn healthy(source: Source) -> Self {
        Self {
            at: Instant::now(),
            source,
            problem: None,
            slot: if source == Source::Wal { Slot::Readable } else { Slot::Missing },
            holder: None,
            promotion: None,
            skips_events: false,
            backfill: None,
            gaps: None,
            has_checkpoint: true,
            ended_below: 0,
        }
    }

    /// Returns the facts, and what an operator must fix or a recovery repairs.
    pub(crate) fn of(
        inspection: &Inspection,
        target: &RelayTarget,
        evidence: &Evidence,
        at: Instant,
    ) -> (Self, Option<FatalProblem>) {
        let failed = evidence.dropped_schema.clone().or_else(|| inspection.check(target).err());
        let (slot, failed) = match (&inspection.slot, failed) {
            (None, failed) => (Slot::Missing, failed),
            (Some(slot), failed) if !slot.is_ours(&inspection.database) => {
                match failed.as_ref().map(|p| p.reason) {
                    // The fix for a missing publication is a recovery, which would refuse this slot.
                    Some(Reason::NoPublication) => (Slot::Foreign, inspection.check_slot(target).err()),
                    _ => (Slot::Foreign, failed),
                }
            }
            (Some(slot), failed) if slot.is_invalidated() => (Slot::Invalidated, failed),
            (Some(_), None) if evidence.unreadable.is_some() => {
                (Slot::Invalidated, evidence.unreadable.clone())
            }
            (Some(_), failed) => (Slot::Readable, failed),
        };
        let skipping = evidence.proof.as_ref().and_then(|proof| proof.gap(target, inspection));
        let skips_events = skipping.is_some();
        let failed = failed.or(skipping);
        let (unsent, gaps) = (inspection.check_backfill_done(target).err(), inspection.recoverable_gaps());
        let has = |cause| gaps.iter().any(|gap| gap.cause == cause);
        let reader = inspection.slot.as_ref().and_then(|slot| slot.active_pid).map(Holder::Reading);
        let facts = Self {
            at,
            source: inspection.source().kind(),
            problem: failed.as_ref().map(|problem| problem.reason),
            slot,
            holder: reader.or(evidence.blocked_relay),
            promotion: evidence.continuity.map(|continuity| match continuity {
                Continuity::Gap => Promotion::Unproven,
                Continuity::Proven(_) | Continuity::Upgraded => Promotion::Proven,
            }),
            skips_events,
            backfill: unsent
                .is_some()
                .then_some(Backfill::Unsent)
                .or(evidence.has_copies.then_some(Backfill::Sent)),
            gaps: gaps.iter().map(|gap| gap.to).max().map(|end| Gaps {
                end,
                has_replaced_slot: has(GapCause::SlotReplaced),
                has_added_table: has(GapCause::TableAdded),
                are_restored: inspection.coverage.as_ref().is_some_and(|coverage| coverage.has_restored_gaps),
            }),
            has_checkpoint: !evidence.is_restored
                && matches!(DeliveredBefore::of(inspection, Duration::MAX), DeliveredBefore::Transaction(_)),
            ended_below: inspection.checkpoint.as_ref().and_then(|now| now.xid.parse().ok()).unwrap_or(0),
        };
        (facts, failed.or(unsent).or_else(|| inspection.check_no_gap(target).err()))
    }

    /// The facts about the slot of `slot drop` or `slot advance`. This needs no schema. Another consumer's slot counts as
    /// ours only if the operator has chosen it by name, and never if it is in another database.
    pub(crate) fn of_listed(slot: Option<&postrider_postgres::Slot>, is_named: bool) -> Self {
        let kind = match slot {
            None => Slot::Missing,
            Some(slot) if slot.elsewhere || !(is_named || slot.plugin.as_deref() == Some("pgoutput")) => {
                Slot::Foreign
            }
            Some(slot) if slot.wal_status.as_deref() == Some("lost") => Slot::Invalidated,
            Some(_) => Slot::Readable,
        };
        let holder = slot.and_then(|slot| slot.active_pid).map(Holder::Reading);
        Self { slot: kind, holder, ..Self::healthy(Source::Wal) }
    }
}

#[cfg(test)]
mod tests;
