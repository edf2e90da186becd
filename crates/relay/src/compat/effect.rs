//! The calling protocol of versions before 0.3: `poll` returns effects, and quarantine work arrives as jobs.

use std::sync::Arc;

use super::job::{Job, JobResult, job_for};
use crate::quarantine::TaskId;
use crate::quarantine::task::{RowCounts, TaskResult};
use crate::{
    CheckId, Delivered, Notice, Now, Options, Outcome, Output, Relay, Settings, Watermark, Window, WindowId,
};

/// An action that the caller of [`Relay::poll`] must perform.
#[deprecated(note = "use `Output`")]
#[derive(Debug)]
pub enum Effect {
    /// Publish this window on a free lane, then call [`Relay::on_publish_result`].
    Publish(Window),
    /// Run this job on the quarantine table, then call [`Relay::on_job_result`].
    Quarantine(TaskId, Arc<Job>),
    /// Check the slot and the publication, then call [`Relay::on_slot_check`].
    Check(CheckId),
    /// Acknowledge this position to PostgreSQL.
    Report(Watermark),
    /// Close the replication session so that PostgreSQL can shut down, and reconnect later.
    LeavePostgres,
    /// Record these latencies.
    Delivered(Delivered),
    /// Show these outcomes to observers. See [`Relay::report_outcomes`].
    Outcomes(Vec<Outcome>),
    /// Log this notice.
    Notice(Notice),
}

impl Relay {
    /// Creates a relay for [`Self::poll`]. It neither spills nor schedules events, and does not count replays.
    #[deprecated(note = "use `with_options`")]
    pub fn new(settings: Settings) -> Self {
        Self::with_options(
            settings,
            &Options { refuse_scheduled: true, ignore_replay_ids: true, ..Options::default() },
        )
    }

    /// Returns the next effect to execute. The relay must have been created with [`Self::new`].
    #[deprecated(note = "use `next_output`")]
    pub fn poll(&mut self, now: Now) -> Option<Effect> {
        loop {
            return Some(match self.next_output(now)? {
                Output::Publish { window, .. } => Effect::Publish(window),
                Output::Task(id, task) => match job_for(&task) {
                    Ok(job) => Effect::Quarantine(id, Arc::new(job)),
                    Err(output) => {
                        self.on_task_result(
                            now,
                            id,
                            Some(TaskResult { output, change: RowCounts::default(), last_decision: 0 }),
                        );
                        continue;
                    }
                },
                Output::Check(id) => Effect::Check(id),
                Output::Report(watermark) => Effect::Report(watermark),
                Output::LeavePostgres => Effect::LeavePostgres,
                Output::Delivered(delivered) => Effect::Delivered(delivered),
                Output::Outcomes(outcomes) => Effect::Outcomes(outcomes),
                Output::Notice(notice) => Effect::Notice(notice),
                Output::Erased(_) => continue,
            });
        }
    }

    /// Handles the result of an [`Effect::Quarantine`]. Pass `None` if the job failed or may not have committed.
    #[deprecated(note = "use `on_task_result`")]
    pub fn on_job_result(&mut self, now: Now, id: TaskId, result: Option<JobResult>) {
        self.on_task_result(now, id, result.map(TaskResult::from));
    }

    /// Sets [`Options::auto_retry`].
    #[deprecated(note = "set `Options::auto_retry`")]
    pub fn set_auto_retry(&mut self, enabled: bool) {
        self.cx.options.auto_retry = enabled;
    }

    /// Sets [`Options::extra_lanes`].
    #[deprecated(note = "set `Options::extra_lanes`")]
    pub fn set_extra_lanes(&mut self, lanes: usize) {
        self.scheduler.set_extra_lanes(lanes);
    }

    /// Sets [`Options::pipelining`]. The caller must then look up the [`Self::predecessor`] of each window.
    #[deprecated(note = "set `Options::pipelining`")]
    pub fn set_pipelining(&mut self, enabled: bool) {
        self.cx.options.pipelining = enabled;
    }

    /// The window that `window` must not overtake. See [`Output::Publish`].
    #[deprecated(note = "`Output::Publish` carries the predecessor")]
    pub fn predecessor(&self, window: WindowId) -> Option<WindowId> {
        self.scheduler.predecessor(window)
    }
}
