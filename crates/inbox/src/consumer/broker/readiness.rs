//! What must hold before the consumer subscribes.
//!
//! Every subscription counts as a delivery of the messages it receives, and a quorum queue drops a message after
//! too many. A session therefore subscribes only when the database works and whatever blocked the previous
//! session is fixed. An outage of any length then costs at most one delivery.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, sleep_until, timeout};

use super::queue::open_problem;
use super::tasks::Tasks;
use super::workers::{SLOW_ATTEMPT, TaskResult, Workers};
use crate::consumer::Settings;
use crate::consumer::deadlines::watch::TICK;
use crate::consumer::errors::{BoxError, describe};
use crate::consumer::event::Event;
use crate::consumer::handling::claim::Claims;
use crate::consumer::handling::deferred::Startup;
use crate::consumer::handling::job::Job;
use crate::consumer::handling::scheduler::Delivery;
use crate::consumer::telemetry::status::{Health, NotReady, Problem};

/// Waits until the consumer could handle a delivery.
pub(crate) struct Readiness {
    settings: Arc<Settings>,
    claims: Arc<Claims>,
    startup: Startup,
    health: Health,
}

impl Readiness {
    pub(crate) fn new(
        settings: &Arc<Settings>,
        claims: &Arc<Claims>,
        startup: Startup,
        health: &Health,
    ) -> Self {
        Self { settings: Arc::clone(settings), claims: Arc::clone(claims), startup, health: health.clone() }
    }

    /// A loop whose workers all hang does not subscribe again, and so leaves the queue to other processes.
    pub(crate) async fn wait_for_worker(&self, workers: &mut Workers) {
        workers.reap();
        while !workers.has_room(self.settings.workers) {
            let detail = "every worker is busy with a message of the previous subscription";
            self.health.set_subscription(Some(&Problem::new(NotReady::Starting, detail)));
            workers.next().await;
        }
    }

    /// Checks the database, and looks for messages that were deferred under other settings.
    pub(crate) async fn prepare_database(&self, has_partitions: bool) -> Result<(), Problem> {
        self.wait_until_able(has_partitions)
            .await
            .map_err(|error| open_problem(NotReady::Database, &describe(&*error)))?;
        self.startup.warn_of_stranded().await;
        Ok(())
    }

    /// Fails unless a claim succeeds. It also waits for overdue retries, because the loop would otherwise give up
    /// its new subscription at once.
    async fn wait_until_able(&self, has_partitions: bool) -> Result<(), BoxError> {
        self.claims.check_database().await?;
        while let Some((problem, _)) = self.health.database_problem() {
            self.health.set_subscription(Some(&problem));
            sleep(2 * TICK).await;
            self.claims.check_database().await?;
        }
        if has_partitions {
            self.startup.adopt_partitions().await?;
        }
        Ok(())
    }

    /// Processes the blocked message from memory, and returns it if it is done. A slow attempt continues beside the session.
    pub(crate) async fn finish_blocked(
        &self,
        tasks: &Arc<Tasks>,
        workers: &mut Workers,
        blocked: &mut Option<Delivery>,
    ) -> Result<Option<Arc<Event>>, Problem> {
        while let Some(delivery) = blocked.take() {
            let limit = if delivery.job.needs_attempt() { SLOW_ATTEMPT } else { Duration::MAX };
            tasks.start_single(workers, delivery.key(), delivery);
            let Ok(Ok(TaskResult::Processed { delivery, .. })) = timeout(limit, workers.next_current()).await
            else {
                workers.end_session();
                break;
            };
            let job = &blocked.insert(*delivery).job;
            match &job.step.problem {
                None if job.suspects_outage() => {}
                None => return Ok(blocked.take().map(|it| it.job).filter(Job::is_done).map(|job| job.event)),
                Some(problem) if problem.is_full() => self.health.set_subscription(Some(problem)),
                Some(Problem { reason, detail }) => {
                    let id = &job.event.message_id;
                    return Err(Problem::new(*reason, format!("process message {id:?}: {detail}")));
                }
            }
            sleep_until(job.due).await;
        }
        Ok(None)
    }
}
