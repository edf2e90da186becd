//! Deletes old outbox rows on a schedule, using a separate connection.
//!
//! Only the active relay prunes. A failure is logged and does not affect delivery.

use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use postrider_postgres::{Admin, Error, Pruned, RelayTarget, Retention, Server};
use tracing::{debug, info, warn};

use crate::config::Config;
use crate::config::build;

/// Runs `prune` every `prune.every_s` while a session is open.
pub(crate) struct OutboxPruner {
    server: Server,
    target: RelayTarget,
    /// `None` keeps rows forever.
    retention: Option<Retention>,
    every: Duration,
    due: Instant,
    has_session: bool,
    running: Option<BoxFuture<'static, Result<Vec<Pruned>, Error>>>,
}

impl OutboxPruner {
    /// The first run is due as soon as a session starts.
    pub(crate) fn new(config: &Config, server: Server, target: RelayTarget) -> Self {
        let retention = config.prune.older_than.map(|older_than| build::retention(config, older_than));
        let (every, due) = (config.prune.every, Instant::now());
        Self { server, target, retention, every, due, has_session: false, running: None }
    }

    pub(crate) fn on_session_start(&mut self, server: &Server) {
        self.server = server.clone();
        self.has_session = true;
    }

    /// Cancels a run in progress. The next session starts it again.
    pub(crate) fn on_session_end(&mut self) {
        (self.has_session, self.running) = (false, None);
    }

    /// Prunes if a run is due, and logs the result. Cancel safe.
    ///
    /// This sets no timer, because the main loop calls it again several times per second.
    pub(crate) async fn next(&mut self) {
        let Some(retention) = self.retention.as_ref().filter(|_| self.has_session) else {
            return std::future::pending().await;
        };
        if self.running.is_none() && Instant::now() < self.due {
            return std::future::pending().await;
        }
        let running = self.running.get_or_insert_with(|| {
            Box::pin(prune(self.server.clone(), self.target.clone(), retention.clone()))
        });
        let result = running.await;
        (self.running, self.due) = (None, Instant::now() + self.every);
        match result {
            Ok(tables) => tables.iter().for_each(log_result),
            Err(error) => warn!("could not prune the outbox, retrying after prune.every_s: {error}"),
        }
    }
}

async fn prune(server: Server, target: RelayTarget, retention: Retention) -> Result<Vec<Pruned>, Error> {
    let admin = Admin::connect(&server).await?;
    let delivered = admin.delivered_xid(&target).await?;
    let mut tables = Vec::new();
    for table in target.tables() {
        tables.push(admin.outbox_prune(&target, table, &retention, delivered, false, &mut |_, _| {}).await?);
    }
    Ok(tables)
}

fn log_result(Pruned { table, rows, partitions, waiting, quarantined, held_by }: &Pruned) {
    for reason in held_by {
        warn!(table, waiting, "old outbox rows are kept because {reason}");
    }
    let partitions = partitions.len();
    if *rows > 0 || partitions > 0 {
        info!(
            table,
            rows, partitions, waiting, quarantined, "deleted rows of the outbox older than prune.older_than"
        );
    } else {
        debug!(table, waiting, quarantined, "no row of the outbox to delete");
    }
}
