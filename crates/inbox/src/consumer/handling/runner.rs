//! Performs the steps that the policy chooses for a delivery.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use super::attempt::Attempts;
use super::batch::{BatchEnd, Batcher};
use super::decider::Decider;
use super::job::Job;
use super::scheduler::Delivery;
use super::step::Action;
use super::store::Store;

/// Does the work of the broker's worker tasks: a single delivery or a batch.
pub(crate) struct Runner {
    attempts: Arc<Attempts>,
    store: Arc<Store>,
    decider: Arc<Decider>,
    batcher: Batcher,
}

impl Runner {
    pub(crate) fn new(
        attempts: &Arc<Attempts>,
        store: &Arc<Store>,
        decider: &Arc<Decider>,
        batcher: Batcher,
    ) -> Self {
        Self {
            attempts: Arc::clone(attempts),
            store: Arc::clone(store),
            decider: Arc::clone(decider),
            batcher,
        }
    }

    /// Performs the job's steps until it is done or has to pause.
    pub(crate) async fn advance(&self, job: &mut Job) {
        if job.needs_attempt() {
            let result = self.attempts.attempt(job, &mut None).await;
            self.decider.decide(job, &result);
        }
        if let Action::Store(_) = job.step.action {
            let result = self.store.save(job).await;
            self.decider.decide(job, &result);
        }
    }

    /// Handles the deliveries in one transaction. Once `draining` is set, it starts no further handler.
    pub(crate) async fn work_on_batch(&self, batch: &mut [Delivery], draining: &AtomicBool) -> BatchEnd {
        self.batcher.work_on(batch, draining).await
    }
}
