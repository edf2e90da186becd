//! Applies the policy to a job, and passes the decision to the reporter.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::time::Instant;

use super::job::Job;
use super::policy::next_step;
use super::reporter::Reporter;
use super::result::StepResult;
use crate::consumer::Settings;

/// Chooses the next step of every job of a consumer.
pub(crate) struct Decider {
    settings: Arc<Settings>,
    pub(crate) reporter: Reporter,
    /// How often an attempt, a batch or a store could not use the database.
    outages: AtomicU64,
}

impl Decider {
    pub(crate) fn new(settings: &Arc<Settings>, reporter: Reporter) -> Self {
        Self { settings: Arc::clone(settings), reporter, outages: AtomicU64::new(0) }
    }

    /// Asks the policy for the job's next step, and reports the result.
    pub(crate) fn decide(&self, job: &mut Job, result: &StepResult) {
        if let StepResult::Outage(_) = result {
            self.note_outage();
        }
        let outages = self.outages.load(Ordering::Relaxed);
        let step = next_step(&self.settings, &job.step, &mut job.history, result, outages);
        job.due = Instant::now() + step.pause.jittered();
        let last = std::mem::replace(&mut job.step, step);
        self.reporter.report(job, &last.action, result);
    }

    /// Counts a failure to use the database. It can explain why another attempt has lost its connection.
    pub(crate) fn note_outage(&self) {
        self.outages.fetch_add(1, Ordering::Relaxed);
    }
}
