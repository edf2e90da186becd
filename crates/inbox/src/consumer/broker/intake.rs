//! Keeps a consumer subscribed for as long as it can work, by opening a new session whenever one has ended.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::select;
use tokio::time::{sleep, timeout};

use super::backlog::Backlog;
use super::handover::Handover;
use super::link::Link;
use super::queue::Queue;
use super::readiness::Readiness;
use super::session::{End, Inheritance, Session};
use super::tasks::Tasks;
use super::workers::Workers;
use crate::consumer::deadlines::judge::may_return;
use crate::consumer::handling::backoff::{LONGEST_PAUSE, Retry};
use crate::consumer::handling::liveness::Liveness;
use crate::consumer::handling::runner::Runner;
use crate::consumer::handling::scheduler::Batches;
use crate::consumer::stop::Stop;
use crate::consumer::telemetry::counters::ConsumerMetrics;
use crate::consumer::telemetry::status::{Health, NotReady, Problem};
use crate::consumer::{REQUEST_TIMEOUT, Settings};

/// Applications filter on this target, so it does not follow the module's path.
const LOG_TARGET: &str = "postrider_inbox::consumer";

/// How long to wait for the broker when closing a connection that may be broken.
const CLOSE_LIMIT: Duration = Duration::from_secs(2);

/// The time after which the broker no longer counts the consumers that have just left.
const DEPARTURE: Duration = Duration::from_secs(1);

/// Passes the deliveries of a queue to the runner.
pub(crate) struct Intake {
    pub(crate) settings: Arc<Settings>,
    pub(crate) batches: Batches,
    pub(crate) database_timeout: Duration,
    pub(crate) queue: Queue,
    pub(crate) readiness: Readiness,
    pub(crate) runner: Arc<Runner>,
    pub(crate) liveness: Arc<Liveness>,
    pub(crate) health: Health,
    pub(crate) metrics: Arc<ConsumerMetrics>,
    pub(crate) stop: Stop,
}

impl Intake {
    /// Consumes until the application asks to stop.
    pub(crate) async fn run(&self) {
        Box::pin(self.consume()).await;
        self.liveness.cancel_notes(|_| false).await;
    }

    /// Runs one session after another, until the application asks to stop.
    async fn consume(&self) {
        let mut inheritance = Inheritance {
            workers: Workers::new(Arc::clone(&self.metrics)),
            handover: Handover::new(self.database_timeout, self.queue.has_partitions()),
            blocked: None,
        };
        let mut last_logged = String::new();
        let mut outages = 0;
        let mut is_returning = false;
        loop {
            // After a resignation, the loop may return at once if the queue has no other consumer.
            let Some((end, has_acknowledged)) = self.run_session(&mut inheritance, is_returning).await else {
                break;
            };
            is_returning = matches!(end, End::Resigned(_)) && may_return(self.queue.has_partitions());
            if has_acknowledged {
                outages = 0;
                last_logged.clear();
            }
            let outage = match end {
                End::Stopped => return,
                End::Renewed => continue,
                End::Resigned(outage) | End::Lost(outage) => outage,
            };
            self.health.set_subscription(Some(&outage));
            outages += 1;
            let pause = match outage.reason {
                _ if is_returning => DEPARTURE,
                NotReady::Database => Retry::default().delay(outages).min(LONGEST_PAUSE),
                _ => Retry::default().delay(outages),
            };
            if last_logged != outage.detail {
                last_logged = outage.detail;
                tracing::warn!(
                    target: LOG_TARGET,
                    queue = self.settings.queue,
                    "consumer interrupted, reconnecting: {last_logged}"
                );
            }
            let wait = async {
                // The database may be silent, and a queue without a consumer must not wait for it.
                if !is_returning {
                    self.liveness.cancel_notes(|id| inheritance.workers.has_returned(id)).await;
                }
                sleep(pause).await;
            };
            select! {
                biased;
                () = self.stop.requested() => break,
                () = wait => {}
            }
        }
        let finish = async {
            while !inheritance.workers.is_empty() {
                inheritance.workers.next().await;
            }
        };
        // Dropping the workers aborts those that are still running.
        let _ = timeout(self.settings.drain_limit, finish).await;
    }

    /// Returns why the session has ended and whether it has acknowledged anything, or `None` if a stop has kept it from
    /// opening.
    async fn run_session(&self, inheritance: &mut Inheritance, if_unattended: bool) -> Option<(End, bool)> {
        // Only a delivery can clear this problem, and the search for retries reports its own. The redeliveries
        // must count as arriving well after the deadline.
        let stays_unready = if_unattended && inheritance.blocked.is_some();
        let outage = stays_unready.then(|| 2 * self.database_timeout);
        let opened = select! {
            biased;
            () = self.stop.requested() => return None,
            opened = Box::pin(self.open(inheritance, if_unattended)) => opened,
        };
        let mut session = match opened {
            Ok(session) => session,
            Err(outage) => return Some((End::Lost(outage), false)),
        };
        let end = session.run(pin!(self.stop.requested()), outage).await;
        let close_limit = match &end {
            End::Stopped => self.settings.drain_limit,
            End::Renewed => REQUEST_TIMEOUT,
            End::Resigned(outage) | End::Lost(outage) => {
                self.health.set_subscription(Some(outage));
                CLOSE_LIMIT
            }
        };
        session.close(close_limit).await;
        let has_acknowledged = session.acknowledged_anything();
        if !matches!(end, End::Stopped) {
            session.hand_down().await;
        }
        Some((end, has_acknowledged))
    }

    /// Connects to both servers. If an outage blocked a message in the previous session, that message is processed
    /// from memory first, and stays in `inheritance` for as long as the outage lasts.
    ///
    /// With `if_unattended`, this does not use the database, and fails unless the queue has no consumer.
    async fn open<'a>(
        &'a self,
        inheritance: &'a mut Inheritance,
        if_unattended: bool,
    ) -> Result<Session<'a>, Problem> {
        let Inheritance { workers, handover, blocked } = inheritance;
        if !if_unattended {
            self.readiness.wait_for_worker(workers).await;
            self.readiness.prepare_database(self.queue.has_partitions()).await?;
            handover.note_joined();
        }
        let connection = self.queue.connect().await?;
        let tasks = Arc::new(Tasks::new(&self.runner));
        let mut already_done = None;
        if !if_unattended {
            already_done = self.readiness.finish_blocked(&tasks, workers, blocked).await?;
            self.readiness.wait_for_worker(workers).await;
        }
        let link = Link::open(&connection, &self.queue, if_unattended).await?;
        let backlog = Backlog::new(&self.settings, self.batches, &self.health, tasks);
        Ok(Session::new(&self.settings, &self.health, link, backlog, inheritance, already_done))
    }
}
