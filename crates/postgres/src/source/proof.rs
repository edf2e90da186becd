//! Proves that a slot sends every transaction after the delivered position, or records a gap.
//!
//! A slot with the right position can still skip transactions, for two reasons:
//!
//! - It lacks the snapshot that decoding starts with. Patroni and `pg_failover_slots` copy a slot without that file, and an
//!   administrator may delete it. [`super::peek`] finds this out.
//! - A former primary has written WAL while its `wal_level` was too low. From version 16 on, PostgreSQL invalidates the
//!   slot in that case. On older versions, only a timeline that the relay has read is known to be decodable.
//!
//! After a promotion, only a proof avoids a gap. Otherwise only evidence of skipping causes one, because a server that
//! refuses the check would get a gap at every start.

use std::time::Duration;

use postrider_relay::Lsn;
use tokio::time::{sleep, timeout};

use super::failover::{is_recovery_locked, timeline_history};
use super::peek::{Peek, Snapshot, Until, build_snapshot, peek};
use crate::connect::admin::Admin;
use crate::connect::sqlstate;
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight::checks::RECOVER;
use crate::preflight::coverage::slot_gap::{SlotGap, is_missing_snapshot_recorded};
use crate::preflight::inspect::Inspection;
use crate::preflight::require_direct_connection;
use crate::sql::target::RelayTarget;

const CHECK: &str = "check where the slot starts decoding";
const CHECK_COPY: &str = "check a copy of the slot, which needs a free replication slot";
const WAIT: &str = "wait until the slot decodes new transactions, which needs a free replication slot";
/// The limit of a peek while nothing suggests that the slot skips events. A healthy slot needs a few milliseconds.
const BRIEF: Duration = Duration::from_secs(3);
/// Building a snapshot waits for open transactions, and may read all the WAL that the slot retains.
const PATIENT: Duration = Duration::from_secs(3600);
/// Each peek at an incomplete snapshot makes the server log its running transactions. This gives it time to flush that record.
const PEEK_PAUSE: Duration = Duration::from_millis(250);
/// When a wait for the snapshot is first logged, and how often that is repeated.
const WARN_AFTER: Duration = Duration::from_secs(1);
const WARN_EVERY: Duration = Duration::from_secs(10);
/// The SQLSTATE classes of transient errors.
const TRANSIENT_CLASSES: [&str; 5] = ["08", "40", "53", "55", "57"];
/// The slot is in use, or no walsender is free. The stream could not start either.
const BUSY: [&str; 2] = ["55006", "53300"];
const NO_FREE_SLOT: &str = "53400";

/// Whether a slot sends every transaction that has not been delivered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SlotProof {
    /// The slot sends all of them. Only this result justifies saying that no event is missed.
    Proven,
    /// The decoder's snapshot is incomplete at the delivered position.
    SkipsEvents,
    /// The check has no result, for this reason.
    Unproven(String),
}

impl SlotProof {
    /// Describes the gap that this result calls for, if any.
    pub fn gap(&self, target: &RelayTarget, inspection: &Inspection) -> Option<FatalProblem> {
        let slot = target.slot();
        let what = match self {
            Self::SkipsEvents => format!("the slot {slot} skips events, because it lacks its snapshot"),
            Self::Unproven(why) if inspection.is_promoted() => {
                format!("the slot {slot} may skip events, because the server was promoted and {why}")
            }
            Self::Proven | Self::Unproven(_) => return None,
        };
        let why = "the relay records a gap when it starts, and postrider recover sends the events that are still in the outbox";
        Some(FatalProblem::new(Reason::SlotReplaced, what, why).fix(RECOVER))
    }
}

/// Checks the inspected slot, and changes nothing. `known_delivered` is a position that a running relay has reached.
///
/// An error means that the check should be repeated.
pub async fn prove_slot(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
    known_delivered: Option<Lsn>,
) -> Result<SlotProof, Error> {
    let is_promoted = inspection.is_promoted();
    if is_promoted {
        require_direct_connection(admin).await?;
        // PostgreSQL keeps a slot that it has synchronized itself only if that has a consistent snapshot.
        if inspection.slot.as_ref().is_some_and(|slot| slot.synced == Some(true)) {
            return Ok(SlotProof::Proven);
        }
        if admin.version() < 16 && has_unread_timeline(admin, target, inspection).await? {
            return Ok(unproven(
                "no relay has read an earlier timeline, whose wal_level may have been too low",
            ));
        }
    } else if inspection.slot_holder().is_some() {
        return Ok(unproven("another session is reading it"));
    }

    // The record belongs to this slot only if the slot has passed the other checks.
    let record = inspection.record.as_ref().filter(|_| inspection.check(target).is_ok());
    let stored = record.and(inspection.stored_delivered_lsn());
    let delivered = known_delivered.max(stored).max(inspection.slot_position()).unwrap_or_default();
    let is_suspect = |snapshot| is_promoted || snapshot == Snapshot::Incomplete;
    let limit = |snapshot| if is_suspect(snapshot) { PATIENT } else { BRIEF };
    // The snapshot is usually consistent at the first WAL record, so the remaining WAL need not be decoded here.
    let mut peeked = peek(admin, target, inspection, Until::FirstRecord, limit(Snapshot::Unknown)).await;
    if peeked.snapshot != Snapshot::Consistent && peeked.error.is_none() {
        peeked = peek(admin, target, inspection, Until::Record(delivered), limit(peeked.snapshot)).await;
    }

    // A new slot still starts where its creation did, and that has waited for the transactions that a late snapshot misses.
    let is_new = !is_promoted && record.is_some_and(|record| restart_lsn(inspection) < Some(record.slot_lsn));
    if peeked.snapshot == Snapshot::Consistent || (peeked.snapshot == Snapshot::LoadedLate && is_new) {
        return Ok(SlotProof::Proven);
    }
    if peeked.snapshot == Snapshot::LoadedLate || peeked.ends_incomplete() {
        return without_snapshot(admin, target, inspection).await;
    }
    let is_busy = peeked.sqlstate().is_some_and(|code| BUSY.contains(&code));
    let must_repeat = is_busy || (is_suspect(peeked.snapshot) && has_transient_error(&peeked));
    let what = if peeked.sqlstate() == Some(NO_FREE_SLOT) { CHECK_COPY } else { CHECK };
    match peeked.error {
        Some(error) if must_repeat => Err(sqlstate::replication(what, &error, &admin.0.server)),
        Some(error) => Ok(SlotProof::Unproven(format!("its snapshot could not be checked: {error}"))),
        None => Ok(unproven("the server has sent no notice about its snapshot")),
    }
}

/// Records the gap that `proof` calls for. Returns the description of that gap, if there is one.
pub async fn record_skipped_events(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
    proof: &SlotProof,
) -> Result<Option<FatalProblem>, Error> {
    let Some(problem) = proof.gap(target, inspection) else { return Ok(None) };
    // A gap that ended earlier would not include everything that the slot skips.
    tokio::select! {
        result = timeout(PATIENT, wait_for_decoding(admin, target, inspection)) => {
            result.map_err(|_| Error::outage(CHECK, "no answer in time"))??;
        }
        never = warn_while_waiting(&problem.what) => match never {},
    }
    let start = restart_lsn(inspection).filter(|_| *proof == SlotProof::SkipsEvents);
    start.map_or(SlotGap::Unproven, SlotGap::MissingSnapshot).record(admin, target.slot()).await?;
    Ok(Some(problem))
}

/// Fails while another process repairs the slot. It may have found a gap that it has not recorded yet, and holds the slot
/// meanwhile as a reading relay would.
pub async fn require_no_repair(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    if !is_recovery_locked(admin, target.slot()).await? {
        return Ok(());
    }
    let what = format!("another process is checking or repairing the slot {}", target.slot());
    let why = "nothing is delivered until it has finished, for which it may need open transactions to end (see its log, \
        pg_stat_activity and pg_prepared_xacts)";
    Err(FatalProblem::new(Reason::OpenTransactions, what, why).into())
}

/// Whether the history has a timeline between the one that a relay last read and the current one.
async fn has_unread_timeline(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
) -> Result<bool, Error> {
    let Some(read) = inspection.record.as_ref().map(|record| record.timeline) else { return Ok(false) };
    Ok(!timeline_history(admin, target).await?.directly_follows(read.cast_unsigned()))
}

/// Returns the result for a slot that lacks its snapshot. The snapshot is missing until the slot's `restart_lsn` moves, but
/// the gap is recorded only once.
async fn without_snapshot(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
) -> Result<SlotProof, Error> {
    let Some(restart_lsn) = restart_lsn(inspection).filter(|_| inspection.has_coverage) else {
        return Ok(unproven("it lacks its snapshot, which this schema cannot record; run postrider init"));
    };
    Ok(if is_missing_snapshot_recorded(admin, target.slot(), restart_lsn).await? {
        unproven("it still lacks its snapshot, for which a gap has been recorded before")
    } else {
        SlotProof::SkipsEvents
    })
}

/// Waits until the slot decodes every transaction that begins from now on.
async fn wait_for_decoding(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
) -> Result<(), Error> {
    loop {
        let peeked = peek(admin, target, inspection, Until::Changes(1), PATIENT).await;
        if peeked.ends_incomplete() {
            sleep(PEEK_PAUSE).await;
        } else if matches!(peeked.snapshot, Snapshot::Consistent | Snapshot::LoadedLate) {
            return Ok(());
        } else {
            let built = build_snapshot(admin).await;
            return built.map_err(|error| sqlstate::replication(WAIT, &error, &admin.0.server));
        }
    }
}

async fn warn_while_waiting(problem: &str) -> std::convert::Infallible {
    sleep(WARN_AFTER).await;
    loop {
        tracing::warn!(
            "{problem}; nothing is delivered until the server has built a snapshot, which requires open transactions \
             to end (see pg_stat_activity and pg_prepared_xacts)"
        );
        sleep(WARN_EVERY).await;
    }
}

/// A lost connection has no SQLSTATE, and is transient too.
fn has_transient_error(peeked: &Peek) -> bool {
    peeked.sqlstate().is_none_or(|code| TRANSIENT_CLASSES.iter().any(|class| code.starts_with(class)))
}

fn restart_lsn(inspection: &Inspection) -> Option<Lsn> {
    inspection.slot.as_ref()?.restart_lsn
}

fn unproven(why: &str) -> SlotProof {
    SlotProof::Unproven(why.to_owned())
}
