//! The canary measures end-to-end latency: it commits a test event and waits for it in a queue of its own.
//!
//! It uses separate connections, and its failures only produce a warning and a metric. While test events do
//! not arrive, it sends at most one per minute.

use std::sync::Arc;
use std::time::{Duration, Instant};

use postrider_config::{Config, ConfigError, build};
use postrider_postgres::{Admin, Server, source};
use postrider_rabbitmq::CanaryQueue;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep};
use tracing::{info, warn};

use crate::health::{HealthState, NotReady};
use crate::metrics::Metrics;

/// How often the canary checks whether this relay holds the slot.
const POLL_EVERY: Duration = Duration::from_millis(500);
/// A test event that has not arrived after this time is considered lost.
const LOST_AFTER: Duration = Duration::from_secs(60);

/// Starts the canary if `canary.every_s` is set. Dropping the result stops it.
pub(crate) fn start(
    config: &Config,
    server: &Server,
    health_state: &Arc<HealthState>,
    metrics: &Arc<Metrics>,
) -> Result<JoinSet<()>, ConfigError> {
    let mut tasks = JoinSet::new();
    if let Some(every) = config.canary.every {
        let mut broker = build::publisher(config)?;
        broker.connection_name = format!("postrider {} canary", config.postgres.slot);
        let canary = Canary {
            name: build::canary(config),
            every,
            server: server.clone(),
            broker,
            health_state: Arc::clone(health_state),
            metrics: Arc::clone(metrics),
            started: Instant::now(),
            id_prefix: format!("{:016x}", fastrand::u64(..)),
        };
        tasks.spawn(canary.run());
    }
    Ok(tasks)
}

struct Canary {
    name: String,
    every: Duration,
    server: Server,
    broker: postrider_rabbitmq::Settings,
    health_state: Arc<HealthState>,
    metrics: Arc<Metrics>,
    started: Instant,
    /// A random prefix that distinguishes this process's test events from those of other relays.
    id_prefix: String,
}

impl Canary {
    async fn run(self) {
        let mut logged_error = None;
        loop {
            while !self.is_active() {
                sleep(POLL_EVERY).await;
            }
            let Err(error) = self.measure(&mut logged_error).await else { continue };
            let error = error.to_string();
            if logged_error.as_ref() != Some(&error) {
                warn!("the canary cannot send test events, retrying: failed to {error}");
                logged_error = Some(error);
            }
            sleep(self.every).await;
        }
    }

    /// Whether this relay holds the slot. The canary stays active during a PostgreSQL outage so that its age
    /// metric shows the outage.
    fn is_active(&self) -> bool {
        let active = match self.health_state.read().ready {
            Err(NotReady::Standby | NotReady::Draining) => false,
            // A standby can have these reasons too.
            Err(NotReady::Starting | NotReady::Postgres | NotReady::Broker) => {
                self.metrics.is_canary_active()
            }
            _ => true,
        };
        self.metrics.set_canary_active(active);
        active
    }

    /// Sends test events and records their latency until this relay loses the slot.
    async fn measure(&self, logged_error: &mut Option<String>) -> anyhow::Result<()> {
        let mut queue = CanaryQueue::open(&self.broker, &self.name).await?;
        let mut admin = Admin::connect(&self.server).await?;
        let mut ticks = interval(self.every);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut polls = interval(POLL_EVERY);
        polls.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut sent: Option<Instant> = None;
        loop {
            tokio::select! {
                id = queue.next() => {
                    if let Some(latency) = self.latency(&id?) {
                        self.metrics.canary(latency);
                        sent = None;
                        if logged_error.take().is_some() {
                            info!("the canary's test events arrive again");
                        }
                    }
                }
                _ = ticks.tick() => {
                    if sent.is_none_or(|at| at.elapsed() >= LOST_AFTER) {
                        if sent.is_some() {
                            // The lost event may have been written to a former primary.
                            admin = Admin::connect(&self.server).await?;
                        }
                        sent = Some(Instant::now());
                        let id = format!("{}-{}", self.id_prefix, self.started.elapsed().as_micros());
                        source::emit_canary(&admin, &self.name, &id).await?;
                    }
                }
                _ = polls.tick() => {
                    if !self.is_active() {
                        queue.close().await;
                        return Ok(());
                    }
                }
            }
        }
    }

    /// Time since the test event `id` was sent, or `None` if another process sent it.
    fn latency(&self, id: &str) -> Option<Duration> {
        let sent = id.strip_prefix(&self.id_prefix)?.strip_prefix('-')?.parse().ok()?;
        self.started.elapsed().checked_sub(Duration::from_micros(sent))
    }
}
