//! Starts a replication session: runs the recovery loop, then takes the slot if that is its last step.

use std::sync::Arc;
use std::time::{Instant, SystemTime};

use postrider_lookup::broker::check_if_reachable;
use postrider_postgres::preflight::identity::{Broker, Identity};
use postrider_postgres::preflight::tables::{self, Unlisted};
use postrider_postgres::source::Protocol;
use postrider_postgres::source::watch::{Next, Wait, Watch};
use postrider_postgres::{
    Admin, BackfillReader, DeliveredPosition, Error, Inspection, SlotStream, Source, preflight, source,
};
use postrider_relay::Lsn;
use tracing::info;

use super::acknowledge::Acknowledger;
use super::check_gate::CheckGate;
use super::check_state::CheckState;
use super::lag::StreamLag;
use super::phase::{Phase, Reading};
use super::session::SlotSession;
use super::stall::StallDetector;
use super::unsendable::Unblock;
use super::{Replication, Settings, State};
use crate::run::recovery::driver::SlotStart;
use crate::run::recovery::plan::{Policy, Step};
use crate::run::source::reconnect::Reconnect;
use crate::run::source::{Fence, IdScope, NoSession, Session, SourceEvent, check_at_startup};

/// The inputs of one connection attempt.
struct Connector {
    settings: Arc<Settings>,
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
        belongs_to: Box<(Identity, Broker)>,
        sends_backfill: bool,
    },
    Connected(Connected),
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

/// A session that has taken the slot.
pub(super) struct Connected {
    session: Box<SlotSession>,
    /// What the main loop needs to know about it.
    description: Box<Session>,
    /// The stream skips what was committed before this position.
    start: Lsn,
    /// The server's state just before the stream started.
    inspection: Box<Inspection>,
}

impl Connector {
    async fn run(self) -> Result<Found, Error> {
        let slot = self.settings.target.slot();
        let admin = match self.watch.begin_attempt(&self.settings.server, slot).await? {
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
        let target = &self.settings.target;
        // This comes first, because the recovery would repair a copy.
        let belongs_to = Box::new(check_if_reachable(&self.settings.publisher, &admin, target.slot()).await?);
        let (step, seen) = self.settings.driver.run(&admin, target, self.delivered.as_ref()).await?;
        match step {
            Step::SwitchSource => return Ok(Found::Polling),
            Step::Done => return Ok(Found::Done),
            Step::Stop => return Ok(Found::Stop(seen.into_error())),
            Step::WaitForProof => {
                let why = "the server was promoted; waiting briefly for another relay to verify the slot";
                return Err(Error::Outage(why.into()));
            }
            Step::StandBy(holder) if seen.inspection.check(target).is_err() => {
                return Err(Error::Standby { pid: Some(holder.pid()) });
            }
            _ => {}
        }
        let inspection = Box::new(preflight::check(&admin, target, None).await?);
        if !self.has_connected {
            check_at_startup(
                &admin,
                target,
                &inspection,
                self.settings.driver.policy() == Policy::SendBackfill,
            )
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
            _ => {
                Found::SlotFree { admin, inspection, belongs_to, sends_backfill: step == Step::SendBackfill }
            }
        })
    }
}

impl Replication {
    /// Starts a connection attempt. This ends a blocked session, whose `unblock` runs first.
    pub(super) fn connect(&mut self, unblock: Option<Unblock>) {
        let connector = Connector {
            settings: Arc::clone(&self.settings),
            watch: self.watch.clone(),
            has_connected: self.has_connected,
            delivered: self.memory.delivered.clone(),
        };
        let attempt = Box::pin(async move {
            if let Some(unblock) = unblock {
                unblock.run(&connector.settings.target).await?;
            }
            connector.run().await
        });
        self.state = State::Connecting { attempt, opened_slot: None };
    }

    pub(super) fn on_attempt(&mut self, found: Found) -> Option<SourceEvent> {
        Some(match found {
            Found::SlotFree { admin, inspection, belongs_to, sends_backfill } => {
                self.start_stream(admin, inspection, *belongs_to, sends_backfill);
                return None;
            }
            Found::Connected(connected) => self.on_connected(connected),
            Found::Standby { pid, delivered } => {
                // Follow the active relay's progress, in case it fails together with the server.
                self.memory.delivered = delivered;
                self.memory.caught_up_to = None;
                self.fail(Error::Standby { pid: Some(pid) })
            }
            Found::Polling => {
                self.memory.caught_up_to = None;
                let why =
                    format!("the relay {} polls and uses no replication slot", self.settings.target.slot());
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

    fn start_stream(
        &mut self,
        admin: Admin,
        inspection: Box<Inspection>,
        belongs_to: (Identity, Broker),
        sends_backfill: bool,
    ) {
        self.memory.warn_if_synchronous(&inspection);
        self.memory.decoding_failure.on_timeline(inspection.timeline);
        let opened_slot = SlotStart::of(&inspection);
        let (settings, watch) = (Arc::clone(&self.settings), self.watch.clone());
        // A backfill does not read the stream.
        let protocol = if sends_backfill {
            Protocol::AtCommit
        } else {
            self.memory.protocol.for_new_session(Instant::now())
        };
        let attempt = Box::pin(async move {
            let standbys = inspection.standbys.clone();
            let connected =
                Box::pin(open_session(&settings, &admin, inspection, belongs_to, protocol, sends_backfill))
                    .await;
            // A relay that has lost the race for the slot must inspect it before it follows its position.
            if let Err(error @ Error::Outage(_)) = &connected {
                watch.finish_attempt(&admin, settings.target.slot(), Wait::after(error)).await;
            }
            connected.map(Found::Connected).map_err(|error| standbys.explain(error))
        });
        self.state = State::Connecting { attempt, opened_slot };
    }

    fn on_connected(&mut self, connected: Connected) -> SourceEvent {
        let Connected { mut session, description, start, inspection } = connected;
        if let Some(since) = self.memory.caught_up_to {
            session.lag = StreamLag::new(since);
        }
        self.settings.driver.on_session_start(Source::Wal);
        session.warn_about_coverage(&mut self.memory, &inspection);
        session.explain_initial_protocol(&mut self.memory);
        self.memory.delivered = DeliveredPosition::of(&inspection);
        self.memory.on_delivered(start);
        self.state = State::Active(session);
        self.reconnect = Reconnect::default();
        self.has_connected = true;
        SourceEvent::Connected(description)
    }
}

/// Takes the slot, which `inspection` has found free.
async fn open_session(
    settings: &Arc<Settings>,
    admin: &Admin,
    inspection: Box<Inspection>,
    (identity, broker): (Identity, Broker),
    protocol: Protocol,
    sends_backfill: bool,
) -> Result<Connected, Error> {
    let Settings { target, listed, report_every, .. } = &**settings;
    let history = source::timeline_history(admin, target).await?;
    preflight::repair_earlier_restore(admin, target.slot()).await?;
    let delivered = source::start_storing_positions(admin, target.slot()).await?;
    // A backfill leaves the slot where it is.
    let start = if sends_backfill { Lsn(0) } else { delivered };
    let source_identity = preflight::source_identity(admin, Source::Wal).await?;
    let unlisted = Unlisted::of(&inspection, listed);
    let session_target = unlisted.extend(admin, target).await?;
    let stream = SlotStream::resume(admin, &session_target, *report_every, start, protocol).await?;
    tables::record_takeover(admin, target, listed, &inspection).await?;
    let backfill = if sends_backfill { Some(BackfillReader::open(admin, target).await?) } else { None };
    let lag =
        StreamLag::new(backfill.as_ref().map_or_else(SystemTime::now, BackfillReader::stream_waits_since));
    let walsender_pid = stream.walsender_pid();
    info!(walsender_pid, "the replication slot streams from {}", admin.endpoint());

    // The first entry for a table counts, and a copied row is newer than the position at which its table has left.
    let mut tables = if sends_backfill { tables::backfill_tables(&inspection) } else { Vec::new() };
    tables.extend(stream.followed_tables());
    let description = Box::new(Session {
        fence: Fence::Walsender(walsender_pid),
        server: admin.pinned_server(),
        id_scope: IdScope::Cluster { system_identifier: inspection.system_identifier.clone(), history },
        identity,
        broker,
        source_identity,
        tables,
        routes: unlisted.routes().to_vec(),
    });
    let session = Box::new(SlotSession {
        settings: Arc::clone(settings),
        server: admin.pinned_server(),
        target: session_target,
        unlisted,
        opened_slot: SlotStart::of(&inspection),
        phase: Phase::Reading(Box::new(Reading { stream, acks: Acknowledger::new(admin, target.slot()) })),
        backfill,
        admin: Some(admin.clone()),
        checks: CheckState::default(),
        gate: CheckGate::default(),
        last_frame_at: Instant::now(),
        superseded: Box::pin(admin.wait_until_superseded()),
        stall: StallDetector::default(),
        lag,
    });
    Ok(Connected { session, description, start, inspection })
}
