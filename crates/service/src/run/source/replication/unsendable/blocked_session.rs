//! How a session enters and leaves [`Phase::Blocked`].

use tracing::{error, info};

use super::{Stage, Unblock, Unsendable};
use crate::run::source::replication::memory::Memory;
use crate::run::source::replication::phase::Phase;
use crate::run::source::replication::session::SlotSession;
use crate::run::source::{Fence, SourceEvent};

impl SlotSession {
    pub(crate) fn on_blocked(&mut self, memory: &Memory, unsendable: Unsendable) -> SourceEvent {
        self.phase = Phase::Blocked(unsendable);
        self.repeat_last_check(memory);
        SourceEvent::FenceChanged(Fence::InactiveSlot)
    }

    /// Returns a value if a new session can start after the transaction. Call this only when nothing is outstanding.
    pub(crate) fn on_caught_up(&mut self, memory: &Memory) -> Option<Unblock> {
        let Phase::Blocked(unsendable) = &mut self.phase else { return None };
        let skip_now = unsendable.lacks_publication()
            && unsendable.stage == Stage::SkipAllowed
            && !unsendable.ack_pending;
        if skip_now && self.admin.is_none() {
            // A check is using the connection that holds the lock.
            return None;
        }
        if unsendable.skipped || skip_now {
            if skip_now {
                info!("skipping the WAL that was written while the publication did not exist");
            } else {
                info!("the slot has been moved past the transaction that the server cannot send: resuming");
            }
            return Some(Unblock {
                lock_holder: self.admin.take(),
                skips_wal: unsendable.lacks_publication(),
            });
        }
        match unsendable.stage {
            Stage::Delivering => {
                unsendable.stage = Stage::CaughtUp;
                if !self.checks.is_running() {
                    self.repeat_last_check(memory);
                }
            }
            Stage::SkipAllowed if !unsendable.ack_pending => {
                unsendable.stage = Stage::FixLogged;
                error!(
                    "the relay waits, and continues once you run the command below: failed to {}",
                    unsendable.problem
                );
            }
            _ => {}
        }
        None
    }
}
