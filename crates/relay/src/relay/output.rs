//! The state machine's outputs.

use std::sync::Arc;

#[cfg(doc)]
use super::Relay;
use crate::ack::{Action, CheckId, Watermark};
use crate::context::{Delivered, Notice, Outcome, Record};
use crate::publish::Window;
use crate::quarantine::task::{Task, TaskId};

/// An action that the caller of [`Relay::next_output`] must perform.
#[derive(Debug)]
pub enum Output {
    /// Publish a window on a free lane, then call [`Relay::on_publish_result`].
    Publish(Window),
    /// Run this task on the quarantine table, then call [`Relay::on_task_result`].
    Task(TaskId, Arc<Task>),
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

impl From<Action> for Output {
    fn from(action: Action) -> Self {
        match action {
            Action::Check(id) => Self::Check(id),
            Action::Report(watermark) => Self::Report(watermark),
            Action::Disconnect => Self::LeavePostgres,
        }
    }
}

impl From<Record> for Output {
    fn from(record: Record) -> Self {
        match record {
            Record::Notice(notice) => Self::Notice(notice),
            Record::Delivered(delivered) => Self::Delivered(delivered),
        }
    }
}
