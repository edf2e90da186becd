//! Falls back to protocol 1 and returns to streaming, without ending the session.

use std::time::Instant;

use postrider_postgres::source::{Obstacle, Protocol};
use postrider_postgres::{Error, Inspection};
use tracing::{info, warn};

use super::memory::Memory;
use super::phase::Phase;
use super::protocol_choice::Positions;
use super::session::SlotSession;
use super::stall::StallDetector;
use crate::run::source::{Fence, SourceEvent};

impl SlotSession {
    /// Call this when a session has begun.
    pub(super) fn explain_initial_protocol(&self, memory: &mut Memory) {
        if let Phase::Reading(reading) = &self.phase
            && let Some(obstacle) =
                reading.stream.initial_obstacle().or_else(|| memory.protocol.configured_obstacle())
        {
            on_obstacle(memory, &obstacle);
        }
    }

    /// Starts to read the rest of the stream with protocol 1. Fails if that takes a new session.
    pub(super) fn fall_back(&mut self, memory: &mut Memory, cause: Error) -> Result<(), Error> {
        let Phase::Reading(reading) = &mut self.phase else { return Err(cause) };
        memory.protocol.fall_back(Instant::now(), reading.stream.doubtful_transactions());
        if reading.stream.position_between_transactions().is_none() {
            return Err(cause);
        }
        info!("streaming of large transactions is paused, and the server reads the WAL again: {cause}");
        reading.replace_walsender(Protocol::AtCommit);
        // The check would find that the old walsender has left the slot.
        self.checks.cancel();
        // If a check has already failed for that reason, its connection still works, and a new login may be refused.
        self.admin.get_or_insert_with(|| reading.acks.admin.clone());
        Ok(())
    }

    /// Call this after each successful check.
    pub(super) fn return_to_streaming_if_due(&mut self, memory: &mut Memory, inspection: &Inspection) {
        if let (Phase::Reading(reading), None) = (&mut self.phase, &self.backfill)
            && let Some(read) = reading.stream.position_between_transactions()
            && let Some(restart) = inspection.slot.as_ref().and_then(|slot| slot.restart_lsn)
            && memory
                .protocol
                .on_checked(Instant::now(), Positions { restart, read, wal_end: inspection.wal_lsn })
        {
            reading.replace_walsender(memory.protocol.current());
        }
    }

    pub(super) fn on_declined(&mut self, memory: &mut Memory, obstacle: &Obstacle) {
        on_obstacle(memory, obstacle);
        self.repeat_last_check(memory);
    }

    pub(super) fn on_not_replaced(&mut self, memory: &mut Memory, error: &Error) {
        warn!("streaming of large transactions remains paused, and is tried again later: failed to {error}");
        memory.protocol.fall_back(Instant::now(), Vec::new());
        self.repeat_last_check(memory);
    }

    pub(super) fn on_replaced(&mut self, memory: &Memory, walsender_pid: i32) -> SourceEvent {
        if memory.protocol.current() != Protocol::AtCommit {
            info!("resuming the streaming of large transactions");
        }
        info!(walsender_pid, "a new walsender continues the session");
        (self.stall, self.last_frame_at) = (StallDetector::default(), Instant::now());
        self.repeat_last_check(memory);
        SourceEvent::FenceChanged(Fence::Walsender(walsender_pid))
    }
}

fn on_obstacle(memory: &mut Memory, obstacle: &Obstacle) {
    if memory.protocol.on_obstacle(Instant::now(), obstacle) {
        info!("large transactions are read at their commit, and not streamed: {obstacle}");
    }
}
