//! The canary: while this relay has the slot, test events go round, from a commit to a queue, and their time is taken.
//!
//! Invariant: whatever goes wrong here is a warning and a metric: it has connections of its own, and the relay does
//! not wait for it. At most one test event a minute is on its way that has not arrived.

use std::sync::Arc;
use std::time::{Duration, Instant};

use postrider_postgres::{Admin, Server};
use postrider_rabbitmq::CanaryQueue;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep};
use tracing::{info, warn};

use crate::config::build;
use crate::config::{Config, ConfigError};
use crate::http::health::{Board, NotReady};
use crate::http::metrics::Metrics;

/// How often a relay without the slot looks whether it has it.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// A test event that has not arrived for so long is not waited for.
const LOST_AFTER: Duration = Duration::from_secs(60);

/// Starts it, if it is wanted; it ends when this is dropped.
pub(crate) fn start(
    config: &Config,
    server: &Server,
    board: &Arc<Board>,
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
            board: Arc::clone(board),
            metrics: Arc::clone(metrics),
            origin: Instant::now(),
            life: format!("{:016x}", fastrand::u64(..)),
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
    board: Arc<Board>,
    metrics: Arc<Metrics>,
    origin: Instant,
    /// Tells this process' test events from those of others.
    life: String,
}

impl Canary {
    async fn run(self) {
        let mut told = None;
        loop {
            while !self.is_wanted() {
                sleep(LOOK_EVERY).await;
            }
            let Err(trouble) = self.go_round(&mut told).await else { continue };
            if told.as_ref() != Some(&trouble) {
                warn!("no test event goes round, retrying: failed to {trouble}");
                told = Some(trouble);
            }
            sleep(self.every).await;
        }
    }

    /// Whether this relay has the slot, or had it when Postgres went away: then silence is to be seen.
    fn is_wanted(&self) -> bool {
        let wanted = match self.board.read().ready {
            Err(NotReady::Standby | NotReady::Draining) => false,
            Err(NotReady::Starting | NotReady::Postgres) => self.metrics.canary_is_awaited(),
            _ => true,
        };
        self.metrics.await_canary(wanted);
        wanted
    }

    /// Sends test events and takes their time, until this relay has the slot no more. `told`: what the log has been told.
    async fn go_round(&self, told: &mut Option<String>) -> Result<(), String> {
        let mut queue =
            CanaryQueue::open(&self.broker, &self.name).await.map_err(|outage| outage.to_string())?;
        let admin = Admin::connect(&self.server).await.map_err(|error| error.to_string())?;
        let mut ticks = interval(self.every);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut looks = interval(LOOK_EVERY);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut sent: Option<Instant> = None;
        loop {
            tokio::select! {
                id = queue.next() => {
                    let id = id.map_err(|outage| outage.to_string())?;
                    if let Some(took) = self.took(&id) {
                        self.metrics.canary(took);
                        sent = None;
                        if told.take().is_some() {
                            info!("test events go round again");
                        }
                    }
                }
                _ = ticks.tick() => {
                    if sent.is_none_or(|at| at.elapsed() >= LOST_AFTER) {
                        sent = Some(Instant::now());
                        let id = format!("{}-{}", self.life, self.origin.elapsed().as_micros());
                        admin.emit_canary(&self.name, &id).await.map_err(|error| error.to_string())?;
                    }
                }
                _ = looks.tick() => {
                    if !self.is_wanted() {
                        queue.close().await;
                        return Ok(());
                    }
                }
            }
        }
    }

    /// How long ago this test event was sent, if it was by us.
    fn took(&self, id: &str) -> Option<Duration> {
        let sent = id.strip_prefix(&self.life)?.strip_prefix('-')?.parse().ok()?;
        self.origin.elapsed().checked_sub(Duration::from_micros(sent))
    }
}
