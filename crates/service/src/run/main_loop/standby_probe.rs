//! Finds out whether a standby could take over, by trying what only an active relay would otherwise do.
//!
//! A rolling update replaces the active relay once a new standby is ready, so that standby must not be ready on the
//! strength of an ordinary login alone. A standby that could take over also answers the requests of [`super::handover`].

use std::time::{Duration, Instant};

use postrider_config::{Config, ConfigError, build};
use postrider_postgres::findings::check_takeover;
use postrider_postgres::source::handover::{is_requested, offer};
use postrider_postgres::source::watch::{Room, Watch};
use postrider_postgres::{Error, RelayTarget, Server};
use postrider_rabbitmq::State;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::{debug, info, warn};

use super::MainLoop;
use super::broker_probe::{Access, BrokerProbe};
use super::session::SessionState;
use crate::health::NotReady;
use crate::run::source::NoSession;

/// The pause after a successful probe. Each probe briefly uses a walsender.
const REPEAT_AFTER: Duration = Duration::from_secs(10);
/// The pause after a failed probe. While PostgreSQL is the obstacle, it doubles up to [`REPEAT_AFTER`].
const RETRY_AFTER: Duration = Duration::from_secs(2);
/// How often a standby looks for a request to take over. It is shorter than a request.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Why a standby is not ready, with an explanation.
type Obstacle = (NotReady, String);

/// Probes both servers while the relay is a standby that is connected to the broker.
pub(super) struct StandbyProbe {
    role: watch::Sender<Role>,
    status: watch::Sender<Status>,
    has_been_active: bool,
    _probe: JoinSet<()>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Standby,
    StandbyWithoutBroker,
    /// The relay is active, or cannot use PostgreSQL.
    Other,
}

struct Status {
    /// Whether the broker has ever accepted this relay's login and its permission to publish.
    can_publish: bool,
    /// Whether this relay has handed over, and has not been able to use the broker since.
    has_handed_over: bool,
    obstacle: Option<Obstacle>,
}

struct Probe {
    server: Server,
    target: RelayTarget,
    source: Watch,
    broker: BrokerProbe,
    makes_offers: bool,
}

impl<S> MainLoop<S> {
    /// See [`StandbyProbe::update`].
    pub(super) fn update_standby_probe(&mut self) -> bool {
        self.standby_probe.update(self.session.is_open(), self.is_standby(), self.has_broker())
    }

    pub(super) fn is_standby(&self) -> bool {
        matches!(self.session, SessionState::Closed(NoSession::Standby { .. } | NoSession::Leased))
    }

    pub(super) fn has_broker(&self) -> bool {
        matches!(self.broker, Some(State::Ready { .. } | State::Blocked { .. }))
    }
}

impl StandbyProbe {
    pub(super) fn start(config: &Config, source: Watch, makes_offers: bool) -> Result<Self, ConfigError> {
        let probe = Probe {
            server: build::server(config)?,
            target: build::target(config)?,
            source,
            broker: BrokerProbe::new(config)?,
            makes_offers,
        };
        let obstacle = Some((NotReady::Starting, "checking whether this standby could take over".to_owned()));
        let status = watch::Sender::new(Status { can_publish: false, has_handed_over: false, obstacle });
        let (role, mut task) = (watch::Sender::new(Role::Other), JoinSet::new());
        task.spawn(probe.run(role.subscribe(), status.clone()));
        Ok(Self { role, status, has_been_active: false, _probe: task })
    }

    /// Takes the relay's current state, and returns whether it may compete for the slot or the lease.
    ///
    /// A standby that has never been able to publish may not, because it would lock out the standbys that can. That
    /// applies from the moment at which it finds the slot taken, so no connection attempt is ever left suspended.
    fn update(&mut self, is_active: bool, is_standby: bool, has_broker: bool) -> bool {
        self.has_been_active |= is_active;
        let role = match (is_standby, has_broker) {
            (true, true) => Role::Standby,
            (true, false) => Role::StandbyWithoutBroker,
            (false, _) => Role::Other,
        };
        self.role.send_if_modified(|current| std::mem::replace(current, role) != role);
        !is_standby || self.has_been_active || self.status.borrow().can_publish
    }

    /// Keeps this relay from being ready until a probe of the broker succeeds.
    pub(super) fn on_handover(&self, why: &str) {
        self.status.send_modify(|status| {
            (status.has_handed_over, status.obstacle) = (true, Some((NotReady::Broker, why.to_owned())));
        });
    }

    pub(super) fn has_handed_over(&self) -> bool {
        self.status.borrow().has_handed_over
    }

    /// What the last probe has found.
    pub(super) fn obstacle(&self) -> Option<Obstacle> {
        self.status.borrow().obstacle.clone()
    }
}

impl Probe {
    async fn run(self, mut role: watch::Receiver<Role>, report: watch::Sender<Status>) {
        let (mut logged, mut pause, mut login_due) = (None, RETRY_AFTER, Instant::now());
        while let Ok(current) = role.wait_for(|role| *role != Role::Other).await.map(|role| *role) {
            if current == Role::StandbyWithoutBroker {
                if timeout(RETRY_AFTER, role.changed()).await.is_err() {
                    self.log_in_if_due(&mut login_due).await;
                }
                continue;
            }
            let obstacle = self.check(&report).await.err();
            match &obstacle {
                _ if obstacle == logged => {}
                Some((_, why)) => warn!("this standby could not take over: {why}"),
                None => info!("this standby can take over now"),
            }
            logged.clone_from(&obstacle);
            report.send_modify(|status| status.obstacle = obstacle);
            match logged {
                None => {
                    pause = RETRY_AFTER;
                    self.answer_requests(&role).await;
                }
                Some((NotReady::Broker, _)) => {
                    tokio::join!(sleep(RETRY_AFTER), self.log_in_if_due(&mut login_due));
                }
                Some(_) => {
                    sleep(pause).await;
                    pause = REPEAT_AFTER.min(pause * 2);
                }
            }
        }
    }

    async fn check(&self, report: &watch::Sender<Status>) -> Result<(), Obstacle> {
        let Status { can_publish, has_handed_over, .. } = *report.borrow();
        self.check_broker(can_publish, has_handed_over).await?;
        report.send_modify(|status| (status.can_publish, status.has_handed_over) = (true, false));
        Box::pin(self.check_postgres()).await
    }

    /// A standby that cannot publish needs no check of PostgreSQL, but it still needs [`Watch::probe`].
    async fn log_in_if_due(&self, due: &mut Instant) {
        if Instant::now() < *due {
            return;
        }
        *due = Instant::now() + REPEAT_AFTER;
        if let Err(error) = Box::pin(self.source.probe(&self.server, |_| async { Ok(Room::Enough) })).await {
            debug!("this standby could not log in: {error}");
        }
    }

    /// Checks the permission to publish. The publisher's own connection proves the login and the exchange, except after a
    /// handover. The broker is asked only until it agrees, because a probe that it has blocked would stay connected.
    async fn check_broker(&self, can_publish: bool, has_handed_over: bool) -> Result<(), Obstacle> {
        if !has_handed_over && (can_publish || !self.broker.knows_exchange) {
            return Ok(());
        }
        match self.broker.run().await {
            Access::Denied(why) => Err((NotReady::Broker, why)),
            Access::Failed(why) if has_handed_over => Err((NotReady::Broker, why)),
            Access::Usable | Access::Blocked | Access::Failed(_) => Ok(()),
        }
    }

    /// Answers the active relay's requests until the next probe is due.
    async fn answer_requests(&self, role: &watch::Receiver<Role>) {
        let end = Instant::now() + REPEAT_AFTER;
        while Instant::now() < end && *role.borrow() == Role::Standby {
            if self.makes_offers
                && let Err(error) = Box::pin(self.answer_request()).await
            {
                debug!("could not answer the active relay: {error}");
            }
            sleep(LOOK_EVERY).await;
        }
    }

    async fn answer_request(&self) -> Result<(), Error> {
        let (connection, slot) = (|| self.source.connection(&self.server), self.target.slot());
        if is_requested(&connection().await?, slot).await? {
            match self.broker.run().await {
                Access::Usable => offer(&connection().await?, slot).await?,
                // The broker needs some time to notice that a blocked probe has left.
                Access::Blocked => sleep(REPEAT_AFTER).await,
                Access::Denied(_) | Access::Failed(_) => {}
            }
        }
        Ok(())
    }

    async fn check_postgres(&self) -> Result<(), Obstacle> {
        let check = |admin| async move { check_takeover(&admin, &self.target).await };
        self.source.probe(&self.server, check).await.map_err(|error| (NotReady::Postgres, error.to_string()))
    }
}
