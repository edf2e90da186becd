//! Performs the steps that the policy chooses for a delivery.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::job::Job;
use super::rejection::Rejection;
use super::result::StepResult;
use super::step::Action;
use super::store::unsaved;
use crate::consumer::errors::{BoxError, describe};
use crate::consumer::event::Event;
use crate::consumer::{Settings, Shared};

/// Publishes a message to the parking queue.
pub(crate) trait Park: Send + Sync {
    fn park<'a>(
        &'a self,
        settings: &'a Settings,
        consumer: &'a str,
        event: &'a Event,
        rejection: &'a Rejection,
    ) -> BoxFuture<'a, Result<(), BoxError>>;
}

/// The context of one worker task.
pub(crate) struct Runner {
    pub(crate) shared: Arc<Shared>,
    pub(crate) parking: Arc<dyn Park>,
    /// Set when the session is ending, so that a batch starts no further handler.
    pub(crate) draining: Arc<AtomicBool>,
}

impl Runner {
    /// Performs the job's steps until it is done or has to pause.
    pub(crate) async fn advance(&self, job: &mut Job) {
        let shared = &self.shared;
        if job.needs_attempt() {
            let result = shared.attempt(job, &mut None).await;
            shared.decide(job, &result);
        }
        if let Action::Store(_) = job.step.action {
            let result = shared.save(job).await;
            shared.decide(job, &result);
        }
        if let Action::Park(rejection) = &job.step.action {
            let result = self.park(&job.event, rejection).await;
            shared.decide(job, &result);
        }
    }

    async fn park(&self, event: &Event, rejection: &Rejection) -> StepResult {
        let shared = &self.shared;
        if let Err(error) = shared.ensure_baseline(event, rejection).await {
            return unsaved(&error);
        }
        let consumer = shared.inbox.consumer();
        match self.parking.park(&shared.settings, consumer, event, rejection).await {
            Ok(()) => StepResult::Parked,
            Err(error) => StepResult::Unparkable(describe(&*error)),
        }
    }
}

impl Shared {
    /// Asks the policy for the job's next step, and reports the result.
    pub(crate) fn decide(&self, job: &mut Job, result: &StepResult) {
        if let StepResult::Outage(_) = result {
            self.outages.fetch_add(1, Ordering::Relaxed);
        }
        let outages = self.outages.load(Ordering::Relaxed);
        let step = self.policy.next(&self.settings, &job.step, &mut job.history, result, outages);
        job.due = Instant::now() + step.pause.jittered();
        let last = std::mem::replace(&mut job.step, step);
        self.reporter.report(job, &last.action, result);
    }
}
