//! Falls back to protocol 1 and returns to streaming, without ending the session.

mod choice;

use std::time::Instant;

use postrider_postgres::internal::source::{Obstacle, Protocol};
use postrider_postgres::{Error, Inspection};
use tracing::{info, warn};

use super::stall::StallDetector;
use super::{Replication, State};
use crate::run::source::{Fence, SourceEvent};
use choice::Positions;
pub(super) use choice::ProtocolChoice;

impl Replication {
    /// Call this when a session has begun.
    pub(super) fn explain_initial_protocol(&mut self) {
        if let State::Reading(reading) = &self.state
            && let Some(obstacle) =
                reading.stream.initial_obstacle().or_else(|| self.protocol.configured_obstacle())
        {
            self.on_obstacle(&obstacle);
        }
    }

    fn on_obstacle(&mut self, obstacle: &Obstacle) {
        if self.protocol.on_obstacle(Instant::now(), obstacle) {
            info!("large transactions are read at their commit, and not streamed: {obstacle}");
        }
    }

    /// Starts to read the rest of the stream with protocol 1. Returns an event if that takes a new session.
    pub(super) fn fall_back(&mut self, cause: Error) -> Option<SourceEvent> {
        let State::Reading(reading) = &mut self.state else { return Some(self.fail(cause)) };
        self.protocol.fall_back(Instant::now(), reading.stream.doubtful_transactions());
        if reading.stream.position_between_transactions().is_none() {
            return Some(self.fail(cause));
        }
        info!("streaming of large transactions is paused, and the server reads the WAL again: {cause}");
        reading.stream.replace_walsender(Protocol::AtCommit);
        // The check would find that the old walsender has left the slot.
        self.running_check = None;
        None
    }

    /// Call this after each successful check.
    pub(super) fn return_to_streaming_if_due(&mut self, inspection: &Inspection) {
        if let (State::Reading(reading), None) = (&mut self.state, &self.backfill)
            && let Some(read) = reading.stream.position_between_transactions()
            && let Some(restart) = inspection.slot.as_ref().and_then(|slot| slot.restart_lsn)
            && self
                .protocol
                .on_checked(Instant::now(), Positions { restart, read, wal_end: inspection.wal_lsn })
        {
            reading.stream.replace_walsender(self.protocol.current());
        }
    }

    pub(super) fn on_declined(&mut self, obstacle: &Obstacle) {
        self.on_obstacle(obstacle);
        self.repeat_last_check();
    }

    pub(super) fn on_not_replaced(&mut self, error: &Error) {
        warn!("streaming of large transactions remains paused, and is tried again later: failed to {error}");
        self.protocol.fall_back(Instant::now(), Vec::new());
        self.repeat_last_check();
    }

    pub(super) fn on_replaced(&mut self, walsender_pid: i32) -> SourceEvent {
        if self.protocol.current() != Protocol::AtCommit {
            info!("resuming the streaming of large transactions");
        }
        info!(walsender_pid, "a new walsender continues the session");
        (self.stall, self.last_frame_at) = (StallDetector::default(), Instant::now());
        self.repeat_last_check();
        SourceEvent::FenceChanged(Fence::Walsender(walsender_pid))
    }
}
