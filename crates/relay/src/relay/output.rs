//! The state machine's outputs.

use std::sync::Arc;

#[cfg(doc)]
use super::Relay;
use crate::ack::{Action, CheckId, Watermark};
use crate::context::{Delivered, EventSummary, Notice, Outcome, Record};
use crate::publish::{Window, WindowId};
use crate::quarantine::task::{Task, TaskId};

/// An action that the caller of [`Relay::next_output`] must perform.
#[derive(Debug)]
#[non_exhaustive]
pub enum Output {
    /// Publish a window on a free lane, then call [`Relay::on_publish_result`].
    Publish {
        /// The messages.
        window: Window,
        /// The window that this one must not overtake. If the caller can neither publish both on one channel nor tell
        /// that the broker has answered all earlier ones, it must report this one as
        /// [`WindowEnd::Disconnected`](crate::WindowEnd::Disconnected) without publishing it.
        predecessor: Option<WindowId>,
    },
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
    /// Log that this event was dropped, because an operator has erased it.
    #[doc(hidden)]
    Erased(Box<EventSummary>),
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
            Record::Erased(event) => Self::Erased(event),
            Record::Delivered(delivered) => Self::Delivered(delivered),
        }
    }
}
