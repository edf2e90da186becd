//! Starts a replication session: runs the recovery loop, then takes the slot if that is its last step.

use std::sync::Arc;
use std::time::Instant;

use postrider_postgres::internal::preflight::tables::{self, Unlisted};
use postrider_postgres::internal::source::Protocol;
use postrider_postgres::internal::source::watch::{Next, Wait, Watch};
use postrider_postgres::internal::{preflight, setup, source};
use postrider_postgres::{
    Admin, AdvanceTo, BackfillReader, DeliveredPosition, Error, Inspection, RelayTarget, Server, SlotStream,
    Source, StandbyFacts, TimelineHistory,
};
use postrider_relay::Lsn;
use tracing::{info, warn};

use super::acknowledge::Acknowledger;
use super::stall::StallDetector;
use super::{Reading, Replication, State};
use crate::run::recovery::driver::{Driver, SlotStart};
use crate::run::recovery::plan::{Policy, Step};
use crate::run::source::reconnect::Reconnect;
use crate::run::source::{
    Fence, IdScope, NoSession, Session, SourceEvent, check_at_startup, log_new_warnings, warnings,
};

/// The inputs of one connection attempt.
struct Connector {
    server: Server,
    target: RelayTarget,
    driver: Arc<Driver>,
    watch: Watch,
    /// This process has had a session before.
    has_connected: bool,
    delivered: Option<DeliveredPosition>,
}

/// What a connection attempt has found.
pub(super) enum Found {
    /// This relay may take the slot, to read it or to send a backfill.
    SlotFree {
        admin: Admin,
        inspection: Box<Inspection>,
        sends_backfill: bool,
    },
    Connected(Box<Connected>),
    /// Another relay is active through the server process `pid`, and has delivered this much.
    Standby {
        pid: i32,
        delivered: Option<DeliveredPosition>,
    },
    /// The database records the polling source.
    Polling,
    /// Another relay has sent the backfill.
    Done,
    Stop(Error),
}

pub(super) struct Connected {
    admin: Admin,
    reading: Reading,
    backfill: Option<BackfillReader>,
    history: TimelineHistory,
    /// See [`Replication::session_target`].
    session_target: RelayTarget,
    /// See [`Session::source_identity`].
    source_identity: String,
    /// The stream skips what was committed before this position.
    start: Lsn,
    /// The server's state just before the stream started.
    inspection: Box<Inspection>,
}

impl Connector {
    async fn run(self) -> Result<Found, Error> {
        let slot = self.target.slot();
        let admin = match self.watch.begin_attempt(&self.server, slot).await? {
            Next::Inspect(admin) => admin,
            Next::Wait(Wait::Slot { pid, delivered }) if delivered.is_some() => {
                return Ok(Found::Standby { pid, delivered });
            }
            Next::Wait(wait) => return Err(wait.into_error()),
        };
        let found = Box::pin(self.inspect(admin.clone())).await;
        let wait = match &found {
            Ok(Found::Standby { pid, delivered }) => {
                Some(Wait::Slot { pid: *pid, delivered: delivered.clone() })
            }
            Ok(_) => None,
            Err(error) => Wait::after(error),
        };
        self.watch.finish_attempt(&admin, slot, wait).await;
        found
    }

    async fn inspect(&self, admin: Admin) -> Result<Found, Error> {
        let standbys = preflight::standbys(&admin).await?;
        self.prepare(admin).await.map_err(|error| standbys.explain(error))
    }

    async fn prepare(&self, admin: Admin) -> Result<Found, Error> {
        let target = &self.target;
        let (step, seen) = self.driver.run(&admin, target, self.delivered.as_ref()).await?;
        match step {
            Step::SwitchSource => return Ok(Found::Polling),
            Step::Done => return Ok(Found::Done),
            Step::Stop => return Ok(Found::Stop(seen.into_error())),
            Step::WaitForProof => {
                let why = "the server was promoted; waiting briefly for another relay to verify the slot";
                return Err(Error::Outage(why.to_owned()));
            }
            Step::StandBy(holder) if seen.inspection.check(target).is_err() => {
                return Err(Error::Standby { pid: Some(holder.pid()) });
            }
            _ => {}
        }
        let inspection = Box::new(preflight::check(&admin, target, None).await?);
        if !self.has_connected {
            check_at_startup(&admin, target, &inspection, self.driver.policy() == Policy::SendBackfill)
                .await?;
        }
        Ok(match step {
            Step::StandBy(holder) => {
                Found::Standby { pid: holder.pid(), delivered: DeliveredPosition::of(&inspection) }
            }
            // Another process has prepared a backfill since the decision.
            Step::Stream if inspection.check_backfill_done(target).is_err() => {
                return Err(Error::Standby { pid: None });
            }
            _ => Found::SlotFree { admin, inspection, sends_backfill: step == Step::SendBackfill },
        })
    }
}

impl Replication {
    /// Starts a connection attempt. `lock_holder` is the connection that kept other relays away from the slot while
    /// it was blocked; its lock is released first.
    pub(super) fn connect(&mut self, lock_holder: Option<Admin>) {
        let connector = Connector {
            server: self.server.clone(),
            target: self.target.clone(),
            driver: Arc::clone(&self.driver),
            watch: self.watch.clone(),
            has_connected: self.has_connected,
            delivered: self.delivered.clone(),
        };
        let skip = matches!(&self.state, State::Blocked(blocked) if blocked.lacks_publication());
        self.end_session(State::Connecting(Box::pin(async move {
            if let Some(lock_holder) = lock_holder {
                if skip {
                    let end = source::end_of_undecodable_wal(&lock_holder, &connector.target).await?;
                    setup::slot_advance(&lock_holder, connector.target.slot(), AdvanceTo::Lsn(end)).await?;
                }
                // If this fails, the connection is gone and the lock with it.
                source::unlock_slot(&lock_holder).await.ok();
            }
            connector.run().await
        })));
    }

    pub(super) fn on_attempt(&mut self, found: Found) -> Option<SourceEvent> {
        Some(match found {
            Found::SlotFree { admin, inspection, sends_backfill } => {
                self.start_stream(admin, inspection, sends_backfill);
                return None;
            }
            Found::Connected(connected) => self.on_connected(*connected),
            Found::Standby { pid, delivered } => {
                // Follow the active relay's progress, in case it fails together with the server.
                self.delivered = delivered;
                self.fail(Error::Standby { pid: Some(pid) })
            }
            Found::Polling => {
                let why = format!("the relay {} polls and uses no replication slot", self.target.slot());
                SourceEvent::Disconnected(self.retry_later(NoSession::Switching(why)))
            }
            Found::Done => {
                self.is_done = true;
                self.restart("the missing rows are sent")
            }
            Found::Stop(Error::Stop(problem)) => self.stop(problem),
            Found::Stop(error) => self.fail(error),
        })
    }

    fn start_stream(&mut self, admin: Admin, inspection: Box<Inspection>, sends_backfill: bool) {
        self.opened_slot = SlotStart::of(&inspection);
        self.warn_if_synchronous(&inspection);
        let (target, report_every) = (self.target.clone(), self.report_every);
        let standbys = inspection.standbys.clone();
        let (watch, connection, slot) = (self.watch.clone(), admin.clone(), target.slot().to_owned());
        self.unlisted = Unlisted::of(&inspection, &self.listed);
        let (listed, unlisted) = (self.listed.clone(), self.unlisted.clone());
        // A backfill does not read the stream.
        let protocol =
            if sends_backfill { Protocol::AtCommit } else { self.protocol.for_new_session(Instant::now()) };
        let connect = async move {
            let history = source::timeline_history(&admin, &target).await?;
            preflight::repair_earlier_restore(&admin, target.slot()).await?;
            let delivered = source::start_storing_positions(&admin, target.slot()).await?;
            // A backfill leaves the slot where it is.
            let start = if sends_backfill { Lsn(0) } else { delivered };
            let source_identity = preflight::source_identity(&admin, Source::Wal).await?;
            let session_target = unlisted.extend(&admin, &target).await?;
            let stream = SlotStream::resume(&admin, &session_target, report_every, start, protocol).await?;
            tables::record_takeover(&admin, &target, &listed, &inspection).await?;
            let reading = Reading { stream, acks: Acknowledger::new(&admin, target.slot()) };
            let backfill =
                if sends_backfill { Some(BackfillReader::open(&admin, &target).await?) } else { None };
            Ok(Found::Connected(Box::new(Connected {
                admin,
                reading,
                backfill,
                history,
                session_target,
                source_identity,
                start,
                inspection,
            })))
        };
        self.state = State::Connecting(Box::pin(async move {
            let found: Result<Found, Error> = Box::pin(connect).await;
            // A relay that has lost the race for the slot must inspect it before it follows its position.
            if let Err(error @ Error::Outage(_)) = &found {
                watch.finish_attempt(&connection, &slot, Wait::after(error)).await;
            }
            found.map_err(|error| standbys.explain(error))
        }));
    }

    fn on_connected(&mut self, connected: Connected) -> SourceEvent {
        let Connected {
            admin,
            reading,
            backfill,
            history,
            session_target,
            source_identity,
            start,
            inspection,
        } = connected;
        self.session_target = session_target;
        let walsender_pid = reading.stream.walsender_pid();
        // The first entry for a table counts, and a copied row is newer than the position at which its table has left.
        let mut tables = if backfill.is_some() { tables::backfill_tables(&inspection) } else { Vec::new() };
        tables.extend(reading.stream.followed_tables());
        info!(walsender_pid, "the replication slot streams from {}", admin.endpoint());
        self.driver.on_session_start(Source::Wal);
        self.last_frame_at = Instant::now();
        (self.state, self.backfill) = (State::Reading(Box::new(reading)), backfill);
        self.warn_about_coverage(&inspection);
        self.explain_initial_protocol();
        self.session_server = admin.pinned_server();
        self.superseded = Some(Box::pin(admin.wait_until_superseded()));
        self.admin = Some(admin);
        self.delivered = DeliveredPosition::of(&inspection);
        self.on_delivered(start);
        self.stall = StallDetector::default();
        (self.last_check, self.check_failure) = (None, None);
        self.reconnect = Reconnect::default();
        self.has_connected = true;
        SourceEvent::Connected(Box::new(Session {
            fence: Fence::Walsender(walsender_pid),
            server: self.session_server.clone(),
            id_scope: IdScope::Cluster { system_identifier: inspection.system_identifier, history },
            source_identity,
            tables,
            routes: self.unlisted.routes().to_vec(),
        }))
    }

    /// Logs each coverage problem when it appears, except during the backfill that repairs it.
    pub(super) fn warn_about_coverage(&mut self, inspection: &Inspection) {
        let current = if self.backfill.is_some() { Vec::new() } else { warnings(inspection, &self.target) };
        log_new_warnings(&mut self.coverage_warnings, current);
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
