//! Starts a replication session: checks the database, then takes the slot unless another relay has it.

use postrider_postgres::{Admin, Error, Inspection, SlotStream};
use tracing::{info, warn};

use super::{Replication, State};
use crate::run::source::{Fence, Session, SourceEvent};

/// The result of a successful connection attempt.
pub(super) struct Connected {
    admin: Admin,
    stream: SlotStream,
    /// The server's state just before the stream started.
    inspection: Inspection,
}

impl Replication {
    /// Starts a connection attempt. `lock_holder` is the connection that kept other relays away from the slot while
    /// it was blocked; its lock is released first.
    pub(super) fn connect(&mut self, lock_holder: Option<Admin>) {
        let (server, target) = (self.server.clone(), self.target.clone());
        let Self { report_every, hold_only, has_connected, .. } = *self;
        self.running_check = None;
        self.state = State::Connecting(Box::pin(async move {
            if let Some(lock_holder) = lock_holder {
                // If this fails, the connection is gone and the lock with it.
                lock_holder.unlock_slot().await.ok();
            }
            let admin = Admin::connect(&server).await?;
            let inspection = admin.check(&target, None).await?;
            if !hold_only {
                inspection.check_backfill_done(&target)?;
                if !has_connected && let Err(gap) = inspection.check_no_gap(&target) {
                    warn!("{}: `postrider recover` sends what is still in the outbox", gap.what);
                }
            }
            // A missing column is fatal only at startup. Later, the events that need it are quarantined.
            if !has_connected {
                inspection.check_columns(&target)?;
            }
            if let Some(pid) = inspection.slot.as_ref().and_then(|slot| slot.active_pid) {
                return Err(Error::Standby { pid: Some(pid) });
            }
            if let Some(lock) = admin.unsendable_lock(target.slot()).await? {
                return Err(Error::Standby { pid: Some(lock.pid) });
            }
            let stream = SlotStream::connect(&admin, &target, report_every).await?;
            Ok(Box::new(Connected { admin, stream, inspection }))
        }));
    }

    pub(super) fn on_connected(&mut self, Connected { admin, stream, inspection }: Connected) -> SourceEvent {
        let walsender_pid = stream.walsender_pid();
        info!(walsender_pid, "the replication slot streams from {}", admin.endpoint());
        self.state = State::Streaming(Box::new(stream));
        self.admin = Some(admin);
        self.acknowledged = inspection.slot.and_then(|slot| slot.confirmed_flush_lsn).unwrap_or_default();
        (self.last_check, self.checks_failing_since) = (None, None);
        (self.outage_attempts, self.standby_attempts) = (0, 0);
        self.has_connected = true;
        SourceEvent::Connected(Session {
            fence: Fence::Walsender(walsender_pid),
            system_identifier: inspection.system_identifier,
            timeline: inspection.timeline.and_then(|timeline| timeline.try_into().ok()).unwrap_or_default(),
        })
    }
}
