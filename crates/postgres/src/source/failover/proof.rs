//! Proves that a slot on a promoted server skips no event.
//!
//! The rule is `confirmed_flush_lsn <= min(last position known delivered, switch point)`. Neither the slot's `synced`
//! flag nor a position before the switch point is enough, because the slot may have been created or advanced past
//! events that no relay has read.

use postrider_relay::Lsn;

use super::history::TimelineHistory;
use crate::preflight::inspect::Inspection;

/// What a running relay knows to be delivered. This is more recent than the last checkpoint.
#[derive(Clone, Debug)]
pub struct DeliveredPosition {
    system_identifier: String,
    timeline: u32,
    /// Every event before this position is confirmed by the broker or quarantined.
    pub lsn: Lsn,
    /// The quarantine rows of those events were written before this position. A promotion that loses this WAL may
    /// lose the rows too, and then `lsn` proves nothing.
    pub quarantine_lsn: Lsn,
}

impl DeliveredPosition {
    /// The position of a slot that has passed [`Inspection::check`].
    pub fn of(inspection: &Inspection) -> Option<Self> {
        Some(Self {
            system_identifier: inspection.system_identifier.clone(),
            timeline: inspection.timeline?.cast_unsigned(),
            lsn: inspection.slot.as_ref()?.confirmed_flush_lsn?,
            quarantine_lsn: inspection.wal_lsn,
        })
    }

    /// Whether the server no longer has all the WAL before this position, as after a point-in-time restore or a
    /// failover to a standby that lagged.
    #[doc(hidden)]
    pub fn is_rolled_back(&self, inspection: &Inspection, history: &TimelineHistory) -> bool {
        let end = history.switch_point(self.timeline).unwrap_or(inspection.wal_lsn);
        self.system_identifier == inspection.system_identifier
            && inspection.timeline.is_some()
            && self.lsn > end
    }

    /// The part of this position that still holds on a promoted server.
    pub(super) fn after_promotion(&self, system_identifier: &str, history: &TimelineHistory) -> Option<Lsn> {
        let switch_point = history.switch_point(self.timeline)?;
        (self.system_identifier == system_identifier && self.quarantine_lsn <= switch_point)
            .then(|| self.lsn.min(switch_point))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_survived_the_promotion_counts_as_delivered() {
        let history = TimelineHistory::parse(3, "1 0/200 promoted");
        for (case, cluster, timeline, lsn, quarantine_lsn, expected) in [
            ("the relay lagged", "7", 1, 0x100, 0x100, Some(0x100)),
            ("the relay was ahead of the standby", "7", 1, 0x300, 0x100, Some(0x200)),
            ("a quarantine row may be lost", "7", 1, 0x100, 0x201, None),
            ("the timeline was abandoned", "7", 2, 0x100, 0x100, None),
            ("another cluster", "8", 1, 0x100, 0x100, None),
        ] {
            let (lsn, quarantine_lsn) = (Lsn(lsn), Lsn(quarantine_lsn));
            let known =
                DeliveredPosition { system_identifier: cluster.to_owned(), timeline, lsn, quarantine_lsn };
            assert_eq!(known.after_promotion("7", &history), expected.map(Lsn), "{case}");
        }
    }
}
