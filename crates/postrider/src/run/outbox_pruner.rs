//! The relay's tie to the outbox's old rows, which it deletes on a schedule, on a connection of its own.
//!
//! Invariant: only the relay that holds the slot prunes, and whatever goes wrong is a warning: nothing waits for it.

use std::pin::Pin;
use std::time::{Duration, Instant};

use postrider_postgres::{Admin, Error, Pruned, Retention, Server, Subject};
use tracing::{debug, info, warn};

use crate::config::Config;
use crate::config::build;

type Pending<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// The tie to old rows.
pub(crate) struct PruneLink {
    server: Server,
    subject: Subject,
    /// None: rows stay for ever.
    retention: Option<Retention>,
    every: Duration,
    due: Instant,
    /// The slot is ours.
    session: bool,
    doing: Option<Pending<Result<Vec<Pruned>, Error>>>,
}

impl PruneLink {
    /// The first time is when a session begins.
    pub(crate) fn new(config: &Config, server: Server, subject: Subject) -> Self {
        let retention = config.prune.older_than.map(|older_than| build::retention(config, older_than));
        let (every, due) = (config.prune.every, Instant::now());
        Self { server, subject, retention, every, due, session: false, doing: None }
    }

    /// A session begins.
    pub(crate) fn begin(&mut self) {
        self.session = true;
    }

    /// The session is over; what was under way begins anew with the next.
    pub(crate) fn end(&mut self) {
        (self.session, self.doing) = (false, None);
    }

    /// Prunes if it is time, and tells the log. Cancel safe. Whoever waits looks again now and then: there is no timer.
    pub(crate) async fn next(&mut self) {
        let Some(retention) = self.retention.as_ref().filter(|_| self.session) else {
            return std::future::pending().await;
        };
        if self.doing.is_none() && Instant::now() < self.due {
            return std::future::pending().await;
        }
        let doing = self.doing.get_or_insert_with(|| {
            Box::pin(prune(self.server.clone(), self.subject.clone(), retention.clone()))
        });
        let done = doing.await;
        (self.doing, self.due) = (None, Instant::now() + self.every);
        match done {
            Ok(tables) => tables.iter().for_each(tell),
            Err(error) => warn!("old rows of the outbox stay, the next try is in prune.every_s: {error}"),
        }
    }
}

async fn prune(server: Server, subject: Subject, retention: Retention) -> Result<Vec<Pruned>, Error> {
    let admin = Admin::connect(&server).await?;
    let settled = admin.outbox_settled(&subject).await?;
    let mut tables = Vec::new();
    for table in subject.tables() {
        tables.push(admin.outbox_prune(&subject, table, &retention, settled, false, &mut |_, _| {}).await?);
    }
    Ok(tables)
}

fn tell(Pruned { table, rows, partitions, waiting, quarantined }: &Pruned) {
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
