//! Continuing with a slot after a crash, a promotion, an upgrade or a restore. An existing slot is recorded as the relay's
//! own, together with a gap unless it is known to skip nothing.
//!
//! On a promoted server, the rule is `confirmed_flush_lsn <= min(last position known delivered, switch point)`. Neither
//! the slot's `synced` flag nor a position before the switch point is enough, because the slot may have been created or
//! advanced past events that no relay has read. The slot must also be able to decode from there, which `proof` checks.

use std::time::Duration;

use postrider_relay::Lsn;
use tokio::time::timeout;

use crate::connect::admin::Admin;
use crate::connect::replication::ReplicationConnection;
use crate::connect::server_timeouts::LIMIT_IDLE_SESSION;
use crate::connect::sqlstate::{self, Operation};
use crate::connect::wire::WireError;
use crate::error::{Error, Reason};
use crate::preflight::coverage::slot_gap::SlotGap;
use crate::preflight::inspect::Inspection;
use crate::preflight::restore::renumber_restored_rows;
use crate::sql::quote::literal;
use crate::sql::target::RelayTarget;

/// A slot created while no transaction is running starts one small WAL record after its `restart_lsn`. This allows
/// for that record and a page header.
const IDLE_CREATION_BYTES: u64 = 96;
/// Checking an upgrade may scan the whole outbox.
const SCAN_TIMEOUT: Duration = Duration::from_secs(3600);

/// Whether a slot continues where delivery ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Continuity {
    /// Everything before this position was delivered, and the slot is not beyond it.
    Proven(Lsn),
    /// The cluster was upgraded by `pg_upgrade`, and no outbox row lies between the last checkpoint and the slot.
    /// That cannot rule out deleted rows if the slot was created by hand.
    Upgraded,
    /// The slot may skip events that were committed after the last checkpoint.
    Gap,
}

impl Inspection {
    /// An SQL assignment that discards the old cluster's coverage. While that is stored, the transaction ids of a
    /// gap count as foreign and the gap includes every row.
    pub(crate) fn reset_coverage_after_upgrade(&self) -> &'static str {
        if self.is_upgraded() { ", coverage = null" } else { "" }
    }

    /// Whether the server was promoted since a relay last used the slot, and nothing else prevents streaming.
    pub fn awaits_adoption(&self, target: &RelayTarget) -> bool {
        self.is_promoted()
            && self.check(target).err().is_none_or(|problem| problem.reason == Reason::SlotElsewhere)
    }

    /// Assesses the slot of a promoted server by the stored position and by what a running relay knows.
    pub fn continuity(&self, known: Option<&DeliveredPosition>, history: &TimelineHistory) -> Continuity {
        let known = known.and_then(|known| known.after_promotion(&self.system_identifier, history));
        let position = self.slot_position();
        match (position, known.max(self.stored_delivered_lsn())) {
            (Some(position), Some(delivered)) if position <= delivered => Continuity::Proven(delivered),
            _ => Continuity::Gap,
        }
    }
}

/// Assesses a slot that [`Inspection::check`] has rejected as replaced or recorded elsewhere.
pub async fn assess_slot(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
) -> Result<Continuity, Error> {
    let (Some(record), Some(slot)) = (&inspection.record, &inspection.slot) else {
        return Ok(Continuity::Gap);
    };
    let start = slot.restart_lsn.zip(slot.confirmed_flush_lsn);
    let created_idle =
        start.is_some_and(|(restart, confirmed)| confirmed.0 <= restart.0 + IDLE_CREATION_BYTES);
    let Some(checkpoint) =
        record.confirmed_xid.as_deref().filter(|_| inspection.is_upgraded() && created_idle)
    else {
        return Ok(Continuity::Gap);
    };
    // Such a slot streams exactly the transactions from its `catalog_xmin` on.
    for table in target.tables() {
        let query = format!(
            "select from {table} o, pg_replication_slots s
             where s.slot_name = {} and age(o.xmin) > age(s.catalog_xmin) and age(o.xmin) <= age({}::xid8::xid)
             limit 1",
            literal(target.slot()),
            literal(checkpoint)
        );
        let skipped =
            admin.query_within("look for skipped rows", Operation::Relay, SCAN_TIMEOUT, &query, &[]);
        match skipped.await {
            Ok(rows) if rows.is_empty() => {}
            // A role that cannot read the outbox cannot rule out a gap.
            Ok(_) | Err(Error::Stop(_)) => return Ok(Continuity::Gap),
            Err(error) => return Err(error),
        }
    }
    Ok(Continuity::Upgraded)
}

/// Records the inspected slot and, in the same statement, its gap if it has one.
///
/// Returns false and changes nothing if the slot has moved or someone else has adopted it since `inspection`.
pub async fn adopt_slot(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
    continuity: Continuity,
) -> Result<bool, Error> {
    let position = inspection.slot_position();
    let (Some(record), Some(publication), Some(timeline), Some(position)) =
        (&inspection.record, &inspection.publication, inspection.timeline, position)
    else {
        return Ok(false);
    };
    let delivered = if let Continuity::Proven(delivered) = continuity { delivered } else { position };
    let mut gap = String::new();
    if continuity == Continuity::Gap {
        let has_same_xids = inspection.has_same_xids();
        gap = format!(", {}", SlotGap::Adopted { has_same_xids }.assignments());
        if !has_same_xids {
            // The checkpoint and the position of an unfinished backfill also belong to the other cluster.
            gap += ", confirmed_xid = null,
               existing_lsn = case when existing_lsn is not null then s.confirmed_flush_lsn - 1 end";
        }
    }
    renumber_restored_rows(admin, target.slot()).await?;
    let coverage = inspection.reset_coverage_after_upgrade();
    let statement = format!(
        "update postrider.relay r set system_identifier = {}, timeline = {timeline}, publication_oid = {},
           slot_lsn = least(slot_lsn, '{position}'), watermark = '{delivered}', decoded_txns = 0{gap}{coverage}
         from pg_replication_slots s
         where r.slot = $1::text and s.slot_name = r.slot and s.confirmed_flush_lsn = '{position}'
           and r.system_identifier = {} and r.timeline = {}",
        literal(&inspection.system_identifier),
        publication.oid,
        literal(&record.system_identifier),
        record.timeline
    );
    Ok(admin.execute("adopt the slot", Operation::Relay, &statement, target.slot()).await? > 0)
}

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
    pub fn is_rolled_back(&self, inspection: &Inspection, history: &TimelineHistory) -> bool {
        let end = history.switch_point(self.timeline).unwrap_or(inspection.wal_lsn);
        self.system_identifier == inspection.system_identifier
            && inspection.timeline.is_some()
            && self.lsn > end
    }

    /// The part of this position that still holds on a promoted server.
    fn after_promotion(&self, system_identifier: &str, history: &TimelineHistory) -> Option<Lsn> {
        let switch_point = history.switch_point(self.timeline)?;
        (self.system_identifier == system_identifier && self.quarantine_lsn <= switch_point)
            .then(|| self.lsn.min(switch_point))
    }
}

/// A timeline and its ancestors, with the position at which each promotion branched off.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TimelineHistory {
    current: u32,
    /// Each ancestor with its switch point, oldest first.
    ancestors: Vec<(u32, Lsn)>,
}

impl TimelineHistory {
    /// Parses a history file. Each line has a timeline, its switch point and a comment.
    fn parse(current: u32, file: &str) -> Self {
        let entry = |line: &str| {
            let mut fields = line.split_whitespace();
            Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
        };
        Self { current, ancestors: file.lines().filter_map(entry).collect() }
    }

    /// The timeline on which the WAL record at `lsn` was written.
    pub fn timeline_at(&self, lsn: Lsn) -> u32 {
        let index = self.ancestors.partition_point(|(_, switch_point)| *switch_point <= lsn);
        self.ancestors.get(index).map_or(self.current, |(timeline, _)| *timeline)
    }

    /// Whether no other timeline lies between `timeline` and the current one. The numbers can show that without a history.
    pub(super) fn directly_follows(&self, timeline: u32) -> bool {
        self.current == timeline + 1 || self.ancestors.last().is_some_and(|(parent, _)| *parent == timeline)
    }

    /// Where the server left `timeline`, or `None` if that is not an ancestor.
    fn switch_point(&self, timeline: u32) -> Option<Lsn> {
        self.ancestors.iter().find(|(ancestor, _)| *ancestor == timeline).map(|(_, lsn)| *lsn)
    }
}

/// Reads the history of the server's timeline. This needs only the privilege to replicate.
pub async fn timeline_history(admin: &Admin, _target: &RelayTarget) -> Result<TimelineHistory, Error> {
    const WHAT: &str = "read the timeline history";
    let current = admin.0.primary.as_ref().map_or(1, |primary| primary.timeline.cast_unsigned());
    if current == 1 {
        return Ok(TimelineHistory::parse(current, ""));
    }
    let limit = admin.0.server.connect_timeout;
    let read = async {
        let mut connection = ReplicationConnection::open(admin).await?;
        let rows = match connection.query(&format!("TIMELINE_HISTORY {current}")).await {
            // The file can be missing after a restore. An empty history proves nothing, which is safe.
            Err(WireError::Server { code, message }) if !code.starts_with("57P0") => {
                tracing::warn!("failed to {WHAT}: {message} (SQLSTATE {code})");
                Vec::new()
            }
            rows => rows?,
        };
        let file: Option<&[u8]> = rows.first().and_then(|row| row.get(1)?.as_deref());
        Ok(TimelineHistory::parse(current, &String::from_utf8_lossy(file.unwrap_or_default())))
    };
    let result = timeout(limit, read).await.map_err(|_| Error::outage(WHAT, "no answer in time"))?;
    result.map_err(|error: WireError| sqlstate::replication(WHAT, &error, &admin.0.server))
}

/// The key of the advisory lock that keeps other relays away from the slot $1 while one of them repairs it. The slot
/// cannot serve that purpose, because it is missing or inactive until the repair is complete.
const RECOVERY_LOCK: &str = "hashtextextended('postrider recover ' || $1, 0)";

/// Takes the recovery lock for `slot`, or fails with [`Error::Standby`]. It is released by [`unlock_recovery()`] or when
/// the connection closes. A pooler is refused, because it would pass the lock on to another client.
pub async fn lock_recovery(admin: &Admin, slot: &str) -> Result<(), Error> {
    if admin.0.server.pooler_detected() {
        let what = format!("connect to {} as {}", admin.endpoint(), admin.0.server.user);
        return Err(sqlstate::pooler(&what).into());
    }
    let statement = format!("select {LIMIT_IDLE_SESSION} where pg_try_advisory_lock({RECOVERY_LOCK})");
    if admin.execute("take the recovery lock", Operation::Relay, &statement, slot).await? == 0 {
        return Err(Error::Standby { pid: None });
    }
    admin.start_heartbeat();
    Ok(())
}

/// Whether any session has the recovery lock for `slot`.
pub(crate) async fn is_recovery_locked(admin: &Admin, slot: &str) -> Result<bool, Error> {
    let statement = format!(
        "select from pg_locks l join pg_database d on d.oid = l.database and d.datname = current_database()
         where l.locktype = 'advisory' and l.granted and l.objsubid = 1
           and ((l.classid::bigint << 32) | l.objid::bigint) = {RECOVERY_LOCK}"
    );
    admin.exists("look for a recovery", Operation::Relay, &statement, &[slot]).await
}

/// Releases the lock taken by [`lock_recovery()`].
pub async fn unlock_recovery(admin: &Admin, slot: &str) -> Result<(), Error> {
    admin.stop_heartbeat();
    let statement =
        format!("select pg_advisory_unlock({RECOVERY_LOCK}), set_config('idle_session_timeout', '0', false)");
    admin.execute("release the recovery lock", Operation::Relay, &statement, slot).await.map(drop)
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

    #[test]
    fn only_a_timeline_in_the_history_lies_between_two_others() {
        for (case, current, file, expected) in [
            ("one promotion", 2, "1 0/100", true),
            ("one promotion without its file", 2, "", true),
            ("timeline 2 was abandoned", 3, "1 0/100", true),
            ("two promotions", 3, "1 0/100\n2 0/200", false),
            ("the file is missing", 3, "", false),
        ] {
            assert_eq!(TimelineHistory::parse(current, file).directly_follows(1), expected, "{case}");
        }
    }

    #[test]
    fn a_record_at_the_switch_point_belongs_to_the_next_timeline() {
        let history =
            TimelineHistory::parse(4, "1\t0/100\tno recovery target specified\n\n# note\n3\t0/200\tx\n");
        let timelines = [0xFF, 0x100, 0x1FF, 0x200].map(|lsn| history.timeline_at(Lsn(lsn)));
        assert_eq!(timelines, [1, 3, 3, 4]);
        assert_eq!([1, 2, 4].map(|timeline| history.switch_point(timeline)), [Some(Lsn(0x100)), None, None]);
    }
}
