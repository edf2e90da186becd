//! The state machine's outputs.

use std::sync::Arc;

#[cfg(doc)]
use super::Relay;
use crate::ack::{Action, CheckId, Watermark};
use crate::context::{Delivered, Notice, Outcome, Record};
use crate::publish::Window;
use crate::quarantine::task::Task;
use crate::quarantine::{Job, JobId};

/// An action that the caller of [`Relay::poll`] must perform.
#[derive(Debug)]
pub enum Effect {
    /// Publish this window on a free lane, then call [`Relay::on_publish_result`].
    Publish(Window),
    /// Run this job on the quarantine table, then call [`Relay::on_job_result`].
    Quarantine(JobId, Arc<Job>),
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

/// What [`Relay::next_output`] returns. It extends [`Effect`], whose variants are fixed by released versions.
#[doc(hidden)]
#[derive(Debug)]
pub enum Output {
    /// Any effect but [`Effect::Quarantine`].
    Effect(Effect),
    /// Run this task on the quarantine table, then call [`Relay::on_task_result`].
    Task(JobId, Arc<Task>),
}

impl From<Output> for Effect {
    fn from(output: Output) -> Self {
        let (id, task) = match output {
            Output::Effect(effect) => return effect,
            Output::Task(id, task) => (id, task),
        };
        let job = match &*task {
            Task::Job(job) => job.clone(),
            Task::Store(rows) => Job::Store(rows.iter().map(|row| row.row.clone()).collect()),
            Task::PutBack(row, _) => Job::PutBack(row.clone()),
            _ => panic!("a relay that was created with options must be polled with next_output"),
        };
        Effect::Quarantine(id, Arc::new(job))
    }
}

impl From<Action> for Effect {
    fn from(action: Action) -> Self {
        match action {
            Action::Check(id) => Effect::Check(id),
            Action::Report(watermark) => Effect::Report(watermark),
            Action::Disconnect => Effect::LeavePostgres,
        }
    }
}

impl From<Record> for Effect {
    fn from(record: Record) -> Self {
        match record {
            Record::Notice(notice) => Effect::Notice(notice),
            Record::Delivered(delivered) => Effect::Delivered(delivered),
        }
    }
}
