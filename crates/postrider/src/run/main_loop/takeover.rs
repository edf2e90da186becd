//! Finds out whether a standby could take over, by trying what only an active relay would otherwise do.
//!
//! A rolling update replaces the active relay once a new standby is ready, so that standby must not be ready on the
//! strength of an ordinary login alone.

use std::time::Duration;

use postrider_postgres::internal::doctor::check_takeover;
use postrider_postgres::{Admin, RelayTarget, Server};
use postrider_rabbitmq::{Settings, State, WriteFound, inspect};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::{info, warn};

use super::{MainLoop, SessionState};
use crate::config::{Config, ConfigError, build};
use crate::health::NotReady;
use crate::output::table::escape;
use crate::run::source::NoSession;

/// The pause after a successful probe. Each probe briefly uses a walsender.
const REPEAT_AFTER: Duration = Duration::from_secs(10);
const RETRY_AFTER: Duration = Duration::from_secs(2);

/// Why a standby is not ready, with an explanation.
type Obstacle = (NotReady, String);

/// Probes both servers while the relay is a standby that is connected to the broker.
pub(super) struct Takeover {
    wanted: watch::Sender<bool>,
    status: watch::Receiver<Status>,
    has_been_active: bool,
    _probe: JoinSet<()>,
}

struct Status {
    /// Whether the broker has ever accepted this relay's login and its permission to publish.
    can_publish: bool,
    obstacle: Option<Obstacle>,
}

struct Probe {
    server: Server,
    target: RelayTarget,
    broker: Settings,
    /// False if the name of the exchange depends on the event.
    knows_exchange: bool,
}

impl<S> MainLoop<S> {
    /// See [`Takeover::update`].
    pub(super) fn update_takeover(&mut self) -> bool {
        self.takeover.update(self.session.is_open(), self.is_standby(), self.has_broker())
    }

    pub(super) fn is_standby(&self) -> bool {
        matches!(self.session, SessionState::Closed(NoSession::Standby { .. } | NoSession::Leased))
    }

    pub(super) fn has_broker(&self) -> bool {
        matches!(self.broker, Some(State::Ready { .. } | State::Blocked { .. }))
    }
}

impl Takeover {
    pub(super) fn start(config: &Config) -> Result<Self, ConfigError> {
        let probe = Probe {
            server: build::server(config)?,
            target: build::target(config)?,
            broker: build::publisher(config)?,
            knows_exchange: config.rabbitmq.exchange.constant().is_some(),
        };
        let obstacle = Some((NotReady::Starting, "checking whether this standby could take over".to_owned()));
        let (report, status) = watch::channel(Status { can_publish: false, obstacle });
        let (wanted, mut task) = (watch::Sender::new(false), JoinSet::new());
        task.spawn(probe.run(wanted.subscribe(), report));
        Ok(Self { wanted, status, has_been_active: false, _probe: task })
    }

    /// Takes the relay's current state, and returns whether it may compete for the slot or the lease.
    ///
    /// A standby that has never been able to publish may not, because it would lock out the standbys that can. That
    /// applies from the moment at which it finds the slot taken, so no connection attempt is ever left suspended.
    fn update(&mut self, is_active: bool, is_standby: bool, has_broker: bool) -> bool {
        self.has_been_active |= is_active;
        let wanted = is_standby && has_broker;
        self.wanted.send_if_modified(|current| std::mem::replace(current, wanted) != wanted);
        !is_standby || self.has_been_active || self.status.borrow().can_publish
    }

    /// What the last probe has found.
    pub(super) fn obstacle(&self) -> Option<Obstacle> {
        self.status.borrow().obstacle.clone()
    }
}

impl Probe {
    async fn run(self, mut wanted: watch::Receiver<bool>, report: watch::Sender<Status>) {
        let mut logged = None;
        while wanted.wait_for(|wanted| *wanted).await.is_ok() {
            // The broker is asked only until it agrees, because a probe that it has blocked would stay connected.
            let can_publish = report.borrow().can_publish;
            let mut result = if can_publish { Ok(()) } else { Box::pin(self.check_broker()).await };
            if result.is_ok() {
                report.send_modify(|status| status.can_publish = true);
                result = Box::pin(self.check_postgres()).await;
            }
            let obstacle = result.err();
            match &obstacle {
                _ if obstacle == logged => {}
                Some((_, why)) => warn!("this standby could not take over: {why}"),
                None => info!("this standby can take over now"),
            }
            logged.clone_from(&obstacle);
            report.send_modify(|status| status.obstacle = obstacle);
            sleep(if logged.is_some() { RETRY_AFTER } else { REPEAT_AFTER }).await;
        }
    }

    /// Checks the permission to publish. The publisher's own connection proves the login and the exchange.
    async fn check_broker(&self) -> Result<(), Obstacle> {
        for endpoint in self.broker.endpoints.iter().filter(|_| self.knows_exchange) {
            match inspect(endpoint, &self.broker).await.map(|inspection| inspection.write) {
                Ok(Some(WriteFound::Refused(reply))) => {
                    return Err((NotReady::Broker, format!("failed to publish: {}", escape(&reply))));
                }
                Ok(_) => break,
                Err(_) => {}
            }
        }
        Ok(())
    }

    async fn check_postgres(&self) -> Result<(), Obstacle> {
        let check = async { check_takeover(&Admin::connect(&self.server).await?, &self.target).await };
        check.await.map_err(|error| (NotReady::Postgres, error.to_string()))
    }
}
