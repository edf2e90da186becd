//! Starts a replication session: checks the database, then takes the slot unless another relay has it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use postrider_postgres::{
    Admin, AdvanceTo, Continuity, DeliveredPosition, Error, Inspection, RelayTarget, Server, SlotStream,
    Source, StandbyFacts, TimelineHistory,
};
use tracing::{info, warn};

use super::stall::StallDetector;
use super::{Replication, State};
use crate::run::source::reconnect::Reconnect;
use crate::run::source::repair::{Repair, SlotStart};
use crate::run::source::{Fence, IdScope, Session, SourceEvent, check_at_startup, log_new_warnings};

/// How long a relay that cannot prove a promoted slot complete waits before it records a gap. The relay that was
/// active may have the proof, and reconnects several times within this period.
const PROOF_GRACE: Duration = Duration::from_secs(2);

/// The inputs of one connection attempt.
struct Attempt {
    server: Server,
    target: RelayTarget,
    /// The session only keeps other relays off the slot while a backfill is sent.
    backfilling: bool,
    /// Set if `recover.auto` is on.
    repair: Option<Arc<Repair>>,
    /// This process has had a session before.
    has_connected: bool,
    /// How far events are known to be delivered. It can prove that a promoted slot skips nothing.
    delivered: Option<DeliveredPosition>,
    /// When the wait of [`PROOF_GRACE`] began.
    unproven_since: Option<Instant>,
}

/// What a connection attempt has found.
pub(super) enum Outcome {
    /// This relay may take the slot.
    SlotFree(Admin, Box<Inspection>),
    Connected(Box<Connected>),
    /// Another relay is active through the server process `pid`.
    Standby {
        pid: i32,
        inspection: Box<Inspection>,
    },
    /// The server was promoted, and this relay cannot prove that the slot skips nothing.
    Unproven,
}

pub(super) struct Connected {
    admin: Admin,
    stream: SlotStream,
    history: TimelineHistory,
    /// The server's state just before the stream started.
    inspection: Box<Inspection>,
}

impl Attempt {
    async fn run(self) -> Result<Outcome, Error> {
        let target = &self.target;
        let admin = Admin::connect(&self.server).await?;
        admin.require_source(target.slot(), Source::Wal).await?;
        if let Some(outcome) = self.prepare_slot(&admin).await? {
            return Ok(outcome);
        }
        let inspection = Box::new(admin.check(target, None).await?);
        if !self.backfilling && self.repair.is_none() {
            inspection.check_backfill_done(target)?;
        }
        if !self.has_connected {
            check_at_startup(&admin, target, &inspection).await?;
        }
        Ok(match slot_holder(&admin, target.slot(), &inspection).await? {
            Some(pid) => Outcome::Standby { pid, inspection },
            None => Outcome::SlotFree(admin, inspection),
        })
    }

    /// Follows a promotion and applies `recover.auto`. Returns an outcome if the attempt ends here.
    async fn prepare_slot(&self, admin: &Admin) -> Result<Option<Outcome>, Error> {
        let (target, slot) = (&self.target, self.target.slot());
        if self.repair.is_some() {
            let inspection = Box::new(admin.inspect(target).await?);
            if let Some(pid) = slot_holder(admin, slot, &inspection).await? {
                return match inspection.check(target) {
                    Ok(()) => Ok(Some(Outcome::Standby { pid, inspection })),
                    // The slot can look wrong while another relay is still creating it.
                    Err(problem) if Repair::fixes(problem.reason) => Err(Error::Standby { pid: Some(pid) }),
                    Err(problem) => Err(problem.into()),
                };
            }
            // An early return closes the connection, which releases the lock.
            admin.lock_recovery(slot).await?;
        }
        if !self.follow_promotion(admin).await? {
            return Ok(Some(Outcome::Unproven));
        }
        if let Some(repair) = &self.repair {
            Box::pin(repair.run(admin, target)).await?;
            admin.unlock_recovery(slot).await?;
        }
        Ok(None)
    }

    /// Adopts the slot if the server was promoted. Returns false if that is not possible yet.
    async fn follow_promotion(&self, admin: &Admin) -> Result<bool, Error> {
        let inspection = admin.inspect(&self.target).await?;
        if !inspection.awaits_adoption(&self.target) {
            return Ok(true);
        }
        let history = admin.timeline_history(&self.target).await?;
        let continuity = inspection.continuity(self.delivered.as_ref(), &history);
        let has_gap = continuity == Continuity::Gap;
        if has_gap && self.unproven_since.is_none_or(|since| since.elapsed() < PROOF_GRACE) {
            return Ok(false);
        }
        if !admin.adopt_slot(&self.target, &inspection, continuity).await? {
            return Ok(false);
        }
        let timeline = inspection.timeline;
        if has_gap {
            warn!(timeline, "the server was promoted and its slot may skip events: recorded a gap");
        } else {
            info!(timeline, "the server was promoted and its slot skips no event");
        }
        Ok(true)
    }
}

/// The server process through which another relay streams the slot or waits at an unsendable transaction.
async fn slot_holder(admin: &Admin, slot: &str, inspection: &Inspection) -> Result<Option<i32>, Error> {
    Ok(match inspection.slot.as_ref().and_then(|slot| slot.active_pid) {
        Some(pid) => Some(pid),
        None => admin.unsendable_lock(slot).await?.map(|lock| lock.pid),
    })
}

impl Replication {
    /// Starts a connection attempt. `lock_holder` is the connection that kept other relays away from the slot while
    /// it was blocked; its lock is released first.
    pub(super) fn connect(&mut self, lock_holder: Option<Admin>) {
        let attempt = Attempt {
            server: self.server.clone(),
            target: self.target.clone(),
            backfilling: self.backfilling,
            repair: self.repair.clone(),
            has_connected: self.has_connected,
            delivered: self.delivered.clone(),
            unproven_since: self.unproven_since,
        };
        let skip = matches!(&self.state, State::Blocked(blocked) if blocked.lacks_publication());
        self.end_session(State::Connecting(Box::pin(async move {
            if let Some(lock_holder) = lock_holder {
                if skip {
                    let end = lock_holder.end_of_undecodable_wal(&attempt.target).await?;
                    lock_holder.slot_advance(attempt.target.slot(), AdvanceTo::Lsn(end)).await?;
                }
                // If this fails, the connection is gone and the lock with it.
                lock_holder.unlock_slot().await.ok();
            }
            attempt.run().await
        })));
    }

    pub(super) fn on_attempt(&mut self, outcome: Outcome) -> Option<SourceEvent> {
        let unproven_since = self.unproven_since.take();
        Some(match outcome {
            Outcome::SlotFree(admin, inspection) => {
                self.start_stream(admin, inspection);
                return None;
            }
            Outcome::Connected(connected) => self.on_connected(*connected),
            Outcome::Standby { pid, inspection } => {
                self.backfill_sent_elsewhere = inspection.check_backfill_done(&self.target).is_ok();
                // Follow the active relay's progress, in case it fails together with the server.
                self.delivered = DeliveredPosition::of(&inspection);
                self.fail(Error::Standby { pid: Some(pid) })
            }
            Outcome::Unproven => {
                self.unproven_since = unproven_since.or_else(|| Some(Instant::now()));
                let why = "the server was promoted; waiting briefly for another relay to verify the slot";
                self.fail(Error::Outage(why.to_owned()))
            }
        })
    }

    fn start_stream(&mut self, admin: Admin, inspection: Box<Inspection>) {
        self.opened_slot = SlotStart::of(&inspection);
        // Warn first, because this setting can make the start of the session hang.
        self.warn_if_synchronous(&inspection);
        let (target, report_every) = (self.target.clone(), self.report_every);
        self.state = State::Connecting(Box::pin(async move {
            let history = admin.timeline_history(&target).await?;
            let stream = SlotStream::connect(&admin, &target, report_every).await?;
            Ok(Outcome::Connected(Box::new(Connected { admin, stream, history, inspection })))
        }));
    }

    fn on_connected(&mut self, Connected { admin, stream, history, inspection }: Connected) -> SourceEvent {
        if self.repair.is_some() {
            self.backfilling = inspection.check_backfill_done(&self.target).is_err();
        }
        let walsender_pid = stream.walsender_pid();
        info!(walsender_pid, "the replication slot streams from {}", admin.endpoint());
        self.warn_about_coverage(&inspection);
        let tables = stream.followed_tables();
        self.state = State::Streaming(Box::new(stream));
        self.session_server = admin.pinned_server();
        self.superseded = Some(Box::pin(admin.wait_until_superseded()));
        self.admin = Some(admin);
        self.delivered = DeliveredPosition::of(&inspection);
        self.stall = StallDetector::default();
        (self.last_check, self.checks_failing_since) = (None, None);
        self.reconnect = Reconnect::default();
        self.has_connected = true;
        SourceEvent::Connected(Box::new(Session {
            fence: Fence::Walsender(walsender_pid),
            server: self.session_server.clone(),
            id_scope: IdScope::Cluster { system_identifier: inspection.system_identifier, history },
            tables,
        }))
    }

    /// Logs each coverage problem when it appears, except during the backfill that repairs it.
    pub(super) fn warn_about_coverage(&mut self, inspection: &Inspection) {
        let warnings = if self.backfilling { Vec::new() } else { inspection.coverage_warnings(&self.target) };
        log_new_warnings(&mut self.coverage_warnings, warnings);
    }

    /// Logs once for each value of `synchronous_standby_names` that matches the relay.
    pub(super) fn warn_if_synchronous(&mut self, inspection: &Inspection) {
        let warning = inspection.standbys.relay_is_synchronous();
        if warning != self.synchronous_warning
            && let Some(what) = &warning
        {
            warn!("{what}: {}", StandbyFacts::SYNCHRONOUS_ADVICE);
        }
        self.synchronous_warning = warning;
    }
}
