//! Waits at a transaction that the walsender cannot send, such as one with a row of more than 1 GiB.
//!
//! An operator must advance the slot past that transaction, which also skips everything before it. The relay
//! therefore first delivers or quarantines all earlier events, and only then logs the command. It does not exit,
//! because every restart would resend the first part of the transaction.
//!
//! WAL that was written without the publication needs no operator: the relay records a gap and skips it.

mod blocked_session;

use std::time::Duration;

use postrider_postgres::{
    Admin, AdvanceTo, Error, FatalProblem, Inspection, Reason, RelayTarget, SlotStream, setup, source,
};
use postrider_relay::{Frame, Lsn};
use tokio::time::timeout;
use tracing::warn;

use crate::run::source::SourceEvent;

/// How long a check waits for the slot to advance. The server continues after that, and a later check sees the
/// result.
const ADVANCE_TIMEOUT: Duration = Duration::from_secs(8);

/// A session whose walsender has exited at an unsendable transaction.
pub(super) struct Unsendable {
    /// Frames that arrived before the error and have not been passed on.
    frames: std::vec::IntoIter<Frame>,
    problem: Box<FatalProblem>,
    /// The position just after the transaction, if known.
    skip_to: Option<Lsn>,
    stage: Stage,
    /// The slot has not been seen at the acknowledged position yet.
    pub(super) ack_pending: bool,
    /// An operator has advanced the slot past the transaction.
    skipped: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    /// The remaining frames are being passed on.
    Reading,
    /// Earlier events are still outstanding.
    Delivering,
    /// All earlier events are delivered or quarantined.
    CaughtUp,
    /// An advisory lock shows `slot advance` that it may skip the transaction.
    SkipAllowed,
    /// The command that skips the transaction has been logged.
    FixLogged,
}

impl Unsendable {
    /// Interprets the error that ended `stream`. Errors of any other kind are returned unchanged.
    pub(super) fn from_error(error: Error, frames: Vec<Frame>, stream: &SlotStream) -> Result<Self, Error> {
        match error {
            Error::Stop(problem)
                if matches!(problem.reason, Reason::Unsendable | Reason::PublicationYounger) =>
            {
                Ok(Self {
                    frames: frames.into_iter(),
                    problem,
                    skip_to: stream.position_after_transaction(),
                    stage: Stage::Reading,
                    // The walsender may have exited before it processed the last status update.
                    ack_pending: true,
                    skipped: false,
                })
            }
            other => Err(other),
        }
    }

    /// Whether the transaction was written while the publication did not exist.
    fn lacks_publication(&self) -> bool {
        self.problem.reason == Reason::PublicationYounger
    }

    /// Returns the remaining frames, then [`SourceEvent::CutOff`], and then waits forever. Cancel safe.
    pub(super) async fn next(&mut self, accepting: bool) -> SourceEvent {
        if accepting && let Some(frame) = self.frames.next() {
            return SourceEvent::Frame(frame);
        }
        if self.stage > Stage::Reading || !self.frames.as_slice().is_empty() {
            return std::future::pending().await;
        }
        self.stage = Stage::Delivering;
        warn!("delivering all earlier events first: failed to {}", self.problem.what);
        SourceEvent::CutOff
    }

    /// Describes the problem. The fix is included only once it is safe to run.
    pub(super) fn describe(&self) -> String {
        if self.stage == Stage::FixLogged { self.problem.to_string() } else { self.problem.what.clone() }
    }

    pub(super) fn upkeep(&self, acknowledged: Lsn) -> Upkeep {
        Upkeep {
            skip_to: self.skip_to,
            allow_skip: self.stage >= Stage::CaughtUp,
            advance_to: self.ack_pending.then_some(acknowledged),
        }
    }

    pub(super) fn on_checked(&mut self, inspection: &Inspection, acknowledged: Lsn, allowed_skip: bool) {
        if allowed_skip {
            self.stage = self.stage.max(Stage::SkipAllowed);
        }
        let position = inspection.slot.as_ref().and_then(|slot| slot.confirmed_flush_lsn);
        self.ack_pending &= position < Some(acknowledged);
        self.skipped = match self.skip_to {
            Some(skip_to) => position >= Some(skip_to),
            // Assume that whoever advanced the slot knew where the transaction ends.
            None => position > Some(acknowledged),
        };
    }
}

/// The work that each check does in place of the missing walsender: excluding other relays, and acknowledging.
#[derive(Clone, Copy)]
pub(super) struct Upkeep {
    skip_to: Option<Lsn>,
    /// All earlier events are handled, so `slot advance` may skip the transaction.
    pub(super) allow_skip: bool,
    advance_to: Option<Lsn>,
}

impl Upkeep {
    pub(super) async fn run(self, admin: &Admin, slot: &str) -> Result<(), Error> {
        // Take the lock every time, because the connection may be a new one.
        source::lock_slot(admin, slot, self.skip_to, self.allow_skip).await?;
        if let Some(lsn) = self.advance_to {
            // If this fails, the next check tries again.
            timeout(ADVANCE_TIMEOUT, setup::slot_advance(admin, slot, AdvanceTo::Lsn(lsn))).await.ok();
        }
        Ok(())
    }
}

/// What remains to be done between a blocked session and the next connection attempt.
pub(super) struct Unblock {
    /// The connection that has kept other relays away from the slot, unless a check was using it.
    lock_holder: Option<Admin>,
    /// The slot must first pass the WAL that was written without the publication.
    skips_wal: bool,
}

impl Unblock {
    pub(super) async fn run(self, target: &RelayTarget) -> Result<(), Error> {
        let Some(lock_holder) = self.lock_holder else { return Ok(()) };
        if self.skips_wal {
            let end = source::end_of_undecodable_wal(&lock_holder, target).await?;
            setup::slot_advance(&lock_holder, target.slot(), AdvanceTo::Lsn(end)).await?;
        }
        // If this fails, the connection is gone and the lock with it.
        source::unlock_slot(&lock_holder).await.ok();
        Ok(())
    }
}
