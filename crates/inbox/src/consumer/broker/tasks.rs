//! Starts the worker tasks of one session.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::workers::{Assignment, TaskResult, Workers};
use crate::consumer::handling::runner::Runner;
use crate::consumer::handling::scheduler::{Delivery, Key};

/// What the tasks of a session have in common. Each task keeps it, because it can outlast the session.
pub(crate) struct Tasks {
    runner: Arc<Runner>,
    /// Set when the session is ending, so that a batch rolls back instead of starting a further handler.
    draining: AtomicBool,
}

impl Tasks {
    pub(crate) fn new(runner: &Arc<Runner>) -> Self {
        Self { runner: Arc::clone(runner), draining: AtomicBool::new(false) }
    }

    pub(crate) fn set_draining(&self, draining: bool) {
        self.draining.store(draining, Ordering::Relaxed);
    }

    pub(crate) fn start_single(self: &Arc<Self>, workers: &mut Workers, key: Key, mut delivery: Delivery) {
        let tasks = Arc::clone(self);
        workers.spawn(Assignment::of(std::slice::from_ref(&delivery)), async move {
            tasks.runner.advance(&mut delivery.job).await;
            TaskResult::Processed { key, delivery: Box::new(delivery) }
        });
    }

    pub(crate) fn start_batch(self: &Arc<Self>, workers: &mut Workers, mut batch: Vec<Delivery>) {
        let tasks = Arc::clone(self);
        workers.spawn(Assignment::of(&batch), async move {
            let end = tasks.runner.work_on_batch(&mut batch, &tasks.draining).await;
            TaskResult::Batch { batch, end }
        });
    }
}
