//! Performs the steps that the policy chooses for a delivery.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use futures_util::future::BoxFuture;

use super::attempt::Attempts;
use super::batch::{BatchEnd, Batcher};
use super::decider::Decider;
use super::gap::Gaps;
use super::job::Job;
use super::rejection::Rejection;
use super::result::StepResult;
use super::scheduler::Delivery;
use super::step::Action;
use super::store::{Store, unsaved};
use crate::consumer::Settings;
use crate::consumer::errors::{BoxError, describe};
use crate::consumer::event::Event;
use crate::inbox::Inbox;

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

/// Does the work of the broker's worker tasks: a single delivery, a batch or a gap.
pub(crate) struct Runner {
    settings: Arc<Settings>,
    inbox: Inbox,
    attempts: Arc<Attempts>,
    store: Arc<Store>,
    decider: Arc<Decider>,
    batcher: Batcher,
    gaps: Gaps,
}

impl Runner {
    pub(crate) fn new(
        settings: &Arc<Settings>,
        inbox: &Inbox,
        attempts: &Arc<Attempts>,
        store: &Arc<Store>,
        decider: &Arc<Decider>,
        batcher: Batcher,
        gaps: Gaps,
    ) -> Self {
        Self {
            settings: Arc::clone(settings),
            inbox: inbox.clone(),
            attempts: Arc::clone(attempts),
            store: Arc::clone(store),
            decider: Arc::clone(decider),
            batcher,
            gaps,
        }
    }

    /// Performs the job's steps until it is done or has to pause.
    pub(crate) async fn advance(&self, job: &mut Job, parking: &dyn Park) {
        if job.needs_attempt() {
            let result = self.attempts.attempt(job, &mut None).await;
            self.decider.decide(job, &result);
        }
        if let Action::Store(_) = job.step.action {
            let result = self.store.save(job).await;
            self.decider.decide(job, &result);
        }
        if let Action::Park(rejection) = &job.step.action {
            let result = self.park(parking, &job.event, rejection).await;
            self.decider.decide(job, &result);
        }
    }

    /// Handles the deliveries in one transaction. Once `draining` is set, it starts no further handler.
    pub(crate) async fn work_on_batch(&self, batch: &mut [Delivery], draining: &AtomicBool) -> BatchEnd {
        self.batcher.work_on(batch, draining).await
    }

    /// Decides about deliveries whose predecessors have not arrived in time, and returns them.
    pub(crate) async fn close_gap(&self, deliveries: Vec<Delivery>) -> Vec<Delivery> {
        self.gaps.close(deliveries).await
    }

    async fn park(&self, parking: &dyn Park, event: &Event, rejection: &Rejection) -> StepResult {
        if let Err(error) = self.store.ensure_baseline(event, rejection).await {
            return unsaved(&error);
        }
        let consumer = self.inbox.consumer();
        match parking.park(&self.settings, consumer, event, rejection).await {
            Ok(()) => StepResult::Parked,
            Err(error) => StepResult::Unparkable(describe(&*error)),
        }
    }
}
