//! Falls back to protocol 1 and returns to streaming, without ending the session.

mod choice;

use std::time::Instant;

use postrider_postgres::{Error, Inspection};
use tracing::{info, warn};

use super::stall::StallDetector;
use super::{Replication, State};
use crate::run::source::{Fence, SourceEvent};
use choice::Positions;
pub(super) use choice::ProtocolChoice;

impl Replication {
    /// Starts to read the rest of the stream with protocol 1. Returns an event if that takes a new session.
    pub(super) fn fall_back(&mut self, cause: Error) -> Option<SourceEvent> {
        self.protocol.fall_back(Instant::now());
        match &mut self.state {
            State::Reading(reading) if reading.stream.position_between_transactions().is_some() => {
                info!(
                    "streaming of large transactions is paused, and the server reads the WAL again: {cause}"
                );
                reading.stream.replace_walsender(self.protocol.current(), self.admin.as_ref());
                // The check would find that the old walsender has left the slot.
                self.running_check = None;
                None
            }
            _ => Some(self.fail(cause)),
        }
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
            info!("resuming the streaming of large transactions");
            reading.stream.replace_walsender(self.protocol.current(), self.admin.as_ref());
        }
    }

    pub(super) fn on_not_replaced(&mut self, error: &Error) {
        warn!("streaming of large transactions remains paused, and is tried again later: failed to {error}");
        self.protocol.fall_back(Instant::now());
        self.repeat_last_check();
    }

    pub(super) fn on_replaced(&mut self, walsender_pid: i32) -> SourceEvent {
        info!(walsender_pid, "a new walsender continues the session");
        (self.stall, self.last_frame_at) = (StallDetector::default(), Instant::now());
        self.repeat_last_check();
        SourceEvent::FenceChanged(Fence::Walsender(walsender_pid))
    }
}
