//! The slot's row in `postrider.relay`: the statements that write it, and the check that compares it with the slot.
//!
//! PostgreSQL identifies a slot only by name. Without that check, a slot that was dropped and recreated would
//! silently skip the events committed in between.
//!
//! The statements run when the slot is created, when a relay starts or stops, and whenever the number of decoded
//! transactions has doubled. The acknowledged positions have a table of their own (`source/wal/acknowledged.rs`).
//! No statement may assign `written_at`, because `sql/coverage.sql` would take the row for a copy from another server.

use postrider_relay::Lsn;

use crate::error::{FatalProblem, Reason};
use crate::preflight::checks::RECOVER;
use crate::preflight::coverage::slot_gap::SlotGap;
use crate::preflight::inspect::{ACKNOWLEDGED, Inspection, RelayRow, SlotFacts};
use crate::preflight::schema_version::INIT;
use crate::sql::quote::{literal, quoted};
use crate::sql::target::RelayTarget;

/// The system identifier of a row that was copied from another server.
const COPIED: &str = "0";

/// A true SQL condition that keeps its transaction from waiting for a synchronous standby. Such a wait would hold the
/// row's lock for as long as the standby is down. If a failover loses the write, the row is merely older.
pub(crate) const COMMITS_LOCALLY: &str = "set_config('synchronous_commit', 'local', true) is not null";

/// An SQL expression for the position that the slot of the row `r` can have passed only through another client. It is
/// null if that is unknown.
pub(crate) fn limit() -> String {
    format!("coalesce(r.watermark, {ACKNOWLEDGED})")
}

/// An SQL assignment that records `lsn` as delivered, unless the relay stores every position anyway.
fn set_delivered(lsn: Option<Lsn>) -> String {
    lsn.map_or_else(String::new, |lsn| {
        format!(", delivered_lsn = case when {ACKNOWLEDGED} is null then '{lsn}' else r.delivered_lsn end")
    })
}

/// Records a new or adopted slot ($1) and its publication ($2). Does nothing if either is missing.
///
/// The first checkpoint is the slot's `catalog_xmin`. If an earlier slot had the same name, the transactions
/// since that slot's last checkpoint are recorded as a gap. If the relay has run, the statement ensures that
/// `drained_at` is not null. Otherwise `init` would treat that relay as new.
pub(crate) fn write() -> String {
    format!(
        "insert into postrider.relay as r
  (slot, publication, publication_oid, system_identifier, timeline, slot_lsn, watermark, stats_epoch,
   confirmed_xid, confirmed_at)
select s.slot_name, p.pubname, p.oid::bigint, (select system_identifier::text from pg_control_system()),
  ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::integer,
  s.confirmed_flush_lsn, s.confirmed_flush_lsn, (select stats_reset from pg_stat_archiver),
  (pg_snapshot_xmax(pg_current_snapshot())::text::numeric - greatest(age(s.catalog_xmin), 0))::text::xid8, now()
from pg_replication_slots s, pg_publication p
where s.slot_name = $1::text and p.pubname = $2::text
on conflict (slot) do update set
  publication = excluded.publication, publication_oid = excluded.publication_oid,
  system_identifier = excluded.system_identifier, timeline = excluded.timeline,
  slot_lsn = excluded.slot_lsn, created_at = now(), watermark = excluded.watermark,
  drained_at = coalesce(r.drained_at, case when r.watermark is distinct from r.slot_lsn then now() end),
  decoded_txns = 0, stats_epoch = excluded.stats_epoch,
  confirmed_xid = excluded.confirmed_xid, confirmed_at = excluded.confirmed_at,
  existing_rows = null, existing_sent = null, existing_lsn = null,
  {}",
        SlotGap::Recreated.assignments()
    )
}

/// Clears the exact position and updates the timeline when a relay starts streaming slot $1. The slot's current
/// position is kept as `delivered_lsn`.
pub(crate) fn opened(inspection: &Inspection) -> String {
    let delivered = set_delivered(inspection.slot_position());
    let timeline = "('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::integer";
    format!(
        "update postrider.relay r set watermark = null, timeline = {timeline}{delivered}
         where slot = $1::text and (watermark is not null or timeline <> {timeline}) and {COMMITS_LOCALLY}"
    )
}

/// Records the slot's position after a clean shutdown, unless another client has taken or moved it. The statements
/// run as one transaction and lock the row first, so that a concurrent [`opened`] is applied afterwards.
pub(crate) fn drained(slot: &str) -> String {
    let slot = literal(slot);
    format!(
        "select from postrider.relay where slot = {slot} for update;
         update postrider.relay r set watermark = s.confirmed_flush_lsn, drained_at = now()
         from pg_replication_slots s
         where r.slot = {slot} and {} and {COMMITS_LOCALLY}",
        is_in_place()
    )
}

/// Returns a statement that stores a checkpoint for slot $1. The checkpoint consists of the transaction id $2 and the
/// time $3. If `delivered` is given, it is stored as the slot's position. The statement updates nothing while another
/// transaction has locked the relay's row.
pub fn checkpoint(delivered: Option<Lsn>) -> String {
    format!(
        "update postrider.relay r set confirmed_xid = $2::text::xid8, confirmed_at = $3::text::timestamptz{}
         where slot in (select slot from postrider.relay where slot = $1::text for update skip locked)
           and {COMMITS_LOCALLY}",
        set_delivered(delivered)
    )
}

/// Returns a statement that records `to` as the position of slot $1. Run it before the slot is advanced, or a check
/// would conclude that another client has moved the slot. `to` must not be beyond the end of the WAL. If the slot is in
/// use, the statement changes nothing and returns the pid of its holder.
pub(crate) fn advancing(to: &str) -> String {
    let (limit, is_in_place) = (limit(), is_in_place());
    format!(
        "with s as materialized (select * from pg_replication_slots where slot_name = $1::text),
         allowed as (
           update postrider.relay r set watermark = {to} from s where {limit} < {to} and {is_in_place})
         select active_pid from s where active_pid is not null"
    )
}

/// Records the exact position of slot $1 after an attempt to advance it.
pub(crate) fn advanced() -> String {
    format!(
        "update postrider.relay r set watermark = s.confirmed_flush_lsn from pg_replication_slots s
         where r.slot = $1::text and r.watermark > s.confirmed_flush_lsn and {}",
        is_in_place()
    )
}

/// An SQL condition that holds if `s` is the slot of the row `r`, is not in use, and was not moved by another client.
pub(crate) fn is_in_place() -> String {
    format!(
        "s.slot_name = r.slot and s.active_pid is null and (s.confirmed_flush_lsn > {}) is not true",
        limit()
    )
}

pub(super) const RECORD_COUNT: &str = include_str!("relay_row/record_count.sql");

/// Whether to run [`RECORD_COUNT`]: the count has doubled, or the statistics were reset.
pub(crate) fn should_record_count(inspection: &Inspection) -> bool {
    let (Some(slot), Some(record)) = (&inspection.slot, &inspection.record) else { return false };
    let known = if record.stats_epoch == inspection.stats_epoch { record.decoded_txns } else { 0 };
    slot.decoded_txns.is_some_and(|now| now > known.saturating_mul(2))
}

const ADOPT: &str = "postrider slot adopt --yes";
const ADOPT_EFFECT: &str = "the fix keeps the slot and records a gap, and `postrider recover` then sends what is still in the outbox";

impl Inspection {
    /// Checks that the slot is the one recorded in `postrider.relay`.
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
            if self.is_promoted() && proven {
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
    pub(crate) fn is_upgraded(&self) -> bool {
        self.record.as_ref().is_some_and(|record| {
            record.predates_table && ![&*self.system_identifier, COPIED].contains(&&*record.system_identifier)
        })
    }

    /// Whether the transaction ids in the slot's row belong to this cluster.
    pub(crate) fn has_same_xids(&self) -> bool {
        self.is_upgraded()
            || self.record.as_ref().is_some_and(|record| record.system_identifier == self.system_identifier)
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
                delivery starts at its current position, so that earlier rows are not sent";
            // Without marks, `init` refuses a table with rows unless it is told what they are.
            let fix = if target.marking.is_some() { INIT } else { "postrider init --existing skip" };
            return FatalProblem::new(Reason::SlotUnrecorded, what, why).fix(fix);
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
    ///   if no position is stored.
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
