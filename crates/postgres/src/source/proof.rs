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

pub(super) mod created;
mod decision;

use std::pin::pin;
use std::time::{Duration, Instant};

use postrider_relay::Lsn;
use tokio::time::{sleep, timeout};

use super::failover::{is_recovery_locked, timeline_history};
use super::peek::{BRIEF, End, Snapshot, Until, build_snapshot, lacks_free_slot, peek};
use crate::connect::admin::Admin;
use crate::connect::sqlstate;
use crate::connect::wire::WireError;
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight::checks::RECOVER;
use crate::preflight::coverage::slot_gap::{SlotGap, is_missing_snapshot_recorded};
use crate::preflight::inspect::Inspection;
use crate::preflight::require_direct_connection;
use crate::sql::target::RelayTarget;
use decision::{Doubt, Extent, Facts, Peeked, Step, first_step, step_after};

const CHECK: &str = "check where the slot starts decoding";
const CHECK_COPY: &str = "check a copy of the slot, which needs a free replication slot while a standby in \
    synchronized_standby_slots is absent or does not answer";
const WAIT: &str = "wait until the slot decodes new transactions, which needs a free replication slot";
const AWAITS_SNAPSHOT: &str = "nothing is delivered until the server has built a snapshot, which requires open \
    transactions to end (see pg_stat_activity and pg_prepared_xacts)";
/// Each peek at an incomplete snapshot makes the server log its running transactions. This gives it time to flush that record.
const PEEK_PAUSE: Duration = Duration::from_millis(250);
/// When a wait is first logged, and how often that is repeated.
const WARN_AFTER: Duration = Duration::from_secs(1);
const WARN_EVERY: Duration = Duration::from_secs(10);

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
    }
    // The record belongs to this slot only if the slot has passed the other checks.
    let record = inspection.record.as_ref().filter(|_| inspection.check(target).is_ok());
    let stored = record.and(inspection.stored_delivered_lsn());
    let delivered = known_delivered.max(stored).max(inspection.slot_position()).unwrap_or_default();
    let is_new = record.is_some_and(|record| restart_lsn(inspection) < Some(record.slot_lsn));
    let facts = Facts {
        is_promoted,
        // The flag survives a promotion, and a copy of the slot's file inherits it.
        is_synchronized: inspection.standbys.synchronizes_slots()
            && inspection.slot.as_ref().is_some_and(|slot| slot.synced == Some(true)),
        has_unread_timeline: is_promoted
            && admin.version() < 16
            && has_unread_timeline(admin, target, inspection).await?,
        is_held: inspection.slot_holder().is_some(),
        is_new,
        is_own: is_new && created::is_creation_noted(admin, target.slot()).await?,
    };
    let (mut step, mut snapshot, mut error) = (first_step(facts), Snapshot::Unknown, None);
    loop {
        let (extent, limit) = match step {
            Step::PeekBriefly(extent) => (extent, Some(BRIEF)),
            Step::PeekPatiently(extent) => (extent, None),
            Step::Proven => return Ok(SlotProof::Proven),
            Step::LacksSnapshot => return without_snapshot(admin, target, inspection).await,
            Step::Unproven(doubt) => return Ok(SlotProof::Unproven(describe(doubt, error.as_ref()))),
            Step::Retry => return Err(failure(admin, &error.expect("a retry follows an error"))),
        };
        let until =
            if extent == Extent::FirstRecord { Until::FIRST_RECORD } else { Until::record(delivered) };
        let peeking = peek(admin, target, inspection, until, limit);
        let peeked = match limit {
            Some(_) => peeking.await,
            None => with_warning(peeking, &describe_slow_check(target, inspection, delivered)).await,
        };
        // A peek that could not begin does not remove the doubt that the previous one has raised.
        if (peeked.snapshot, peeked.end) != (Snapshot::Unknown, End::Interrupted) {
            snapshot = peeked.snapshot;
        }
        step = step_after(facts, Peeked { extent, snapshot, end: peeked.end });
        error = peeked.error;
    }
}

fn describe(doubt: Doubt, error: Option<&WireError>) -> String {
    let why = match doubt {
        Doubt::UnreadTimeline => {
            "no relay has read an earlier timeline, whose wal_level may have been too low"
        }
        Doubt::Held => "another session is reading it",
        Doubt::NoNotice => "the server has sent no notice about its snapshot",
        Doubt::PeekFailed => "its snapshot could not be checked",
    };
    error.map_or_else(|| why.to_owned(), |error| format!("{why}: {error}"))
}

fn describe_slow_check(target: &RelayTarget, inspection: &Inspection, delivered: Lsn) -> String {
    let cause = if inspection.is_promoted() { "the server was promoted" } else { "it has none at its start" };
    let work = inspection.standbys.lagging(Until::record(delivered).end).unwrap_or_else(|| {
        let bytes = delivered.0.saturating_sub(restart_lsn(inspection).unwrap_or(delivered).0);
        format!("the server reads up to {} MB of WAL for that", bytes.div_ceil(1 << 20))
    });
    format!(
        "checking the snapshot of the slot {}, because {cause}; nothing is delivered meanwhile, and {work}",
        target.slot()
    )
}

fn failure(admin: &Admin, error: &WireError) -> Error {
    sqlstate::replication(if lacks_free_slot(error) { CHECK_COPY } else { CHECK }, error, &admin.0.server)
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
    let warning = format!("{}; {AWAITS_SNAPSHOT}", problem.what);
    with_warning(wait_for_decoding(admin, target, inspection, None), &warning).await?;
    let start = restart_lsn(inspection).filter(|_| *proof == SlotProof::SkipsEvents);
    start.map_or(SlotGap::Unproven, SlotGap::MissingSnapshot).record(admin, target.slot()).await?;
    Ok(Some(problem))
}

/// Returns why [`record_skipped_events`] would have to wait for more than a few seconds, if it would. This changes nothing.
pub async fn obstacle_to_recording(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
) -> Option<Error> {
    wait_for_decoding(admin, target, inspection, Some(BRIEF)).await.err()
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
    let Some(restart_lsn) = restart_lsn(inspection) else {
        return Ok(unproven("it lacks its snapshot, and has no restart position"));
    };
    Ok(if is_missing_snapshot_recorded(admin, target.slot(), restart_lsn).await? {
        unproven("it still lacks its snapshot, for which a gap has been recorded before")
    } else {
        SlotProof::SkipsEvents
    })
}

/// Waits until the slot decodes every transaction that begins from now on, or until about `limit` has passed.
async fn wait_for_decoding(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
    limit: Option<Duration>,
) -> Result<(), Error> {
    let started = Instant::now();
    while limit.is_none_or(|limit| started.elapsed() < limit) {
        let peeked = peek(admin, target, inspection, Until::changes(1), limit).await;
        match (peeked.snapshot, peeked.end) {
            (Snapshot::Consistent | Snapshot::LoadedLate, _) => return Ok(()),
            (Snapshot::Incomplete, End::Reached | End::LockNotAvailable) => sleep(PEEK_PAUSE).await,
            _ => {
                let built = build_snapshot(admin, limit).await;
                return built.map_err(|error| sqlstate::replication(WAIT, &error, &admin.0.server));
            }
        }
    }
    Err(Error::outage("wait until the slot decodes new transactions", AWAITS_SNAPSHOT))
}

/// Runs `work`, and logs `warning` periodically until it has finished.
async fn with_warning<T>(work: impl Future<Output = T>, warning: &str) -> T {
    let (mut work, mut pause) = (pin!(work), WARN_AFTER);
    loop {
        if let Ok(result) = timeout(pause, &mut work).await {
            return result;
        }
        tracing::warn!("{warning}");
        pause = WARN_EVERY;
    }
}

fn restart_lsn(inspection: &Inspection) -> Option<Lsn> {
    inspection.slot.as_ref()?.restart_lsn
}

fn unproven(why: &str) -> SlotProof {
    SlotProof::Unproven(why.to_owned())
}
