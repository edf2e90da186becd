//! Runs a deprecated [`Job`] as a task, and executes the requests of earlier releases.

#![expect(deprecated, reason = "this module implements the deprecated interface")]

mod request;

use postrider_relay::OperatorAction;
use postrider_relay::quarantine::task::{Arrival, RowToStore, Task, TaskOutput, TaskResult};
use postrider_relay::quarantine::{Job, JobResult};

use crate::{Error, Quarantine};

impl Quarantine {
    /// Runs one job and commits it, like [`Self::perform_task`].
    #[deprecated(note = "use `perform_task`")]
    pub async fn perform(&mut self, job: &Job) -> Result<JobResult, Error> {
        // Jobs cannot follow decisions, so commands must treat this relay as one of an earlier release.
        self.follows_decisions = false;
        let TaskResult { output, change, .. } = self.perform_task(&task_for(job.clone())).await?;
        Ok(match (output, job) {
            (TaskOutput::Opened { parked, undelivered, released, page, .. }, _) => {
                JobResult::Opened { parked, undelivered, released, page }
            }
            (TaskOutput::Positions(page), _) => JobResult::Positions(page),
            (TaskOutput::Quarantined { .. }, _) => {
                JobResult::Stored { new: change.quarantined.cast_unsigned() }
            }
            (TaskOutput::Changed { rows, aggregates }, Job::Release(_)) => {
                JobResult::Released { rows, aggregates }
            }
            (TaskOutput::Changed { rows, aggregates }, Job::Park(_)) => {
                JobResult::Parked { rows, aggregates }
            }
            (TaskOutput::Changed { rows, aggregates: free }, Job::Discard(_)) => {
                JobResult::Discarded { rows, free }
            }
            (TaskOutput::Changed { rows, aggregates: free }, _) => JobResult::Delivered { rows, free },
            (TaskOutput::Page { rows, more }, _) => JobResult::Page { rows, more },
            (TaskOutput::Done, _) => JobResult::PutBack,
            (TaskOutput::Pruned { rows, requests, next }, _) => JobResult::Pruned { rows, requests, next },
            (other, _) => unreachable!("{other:?} is not the result of a job"),
        })
    }
}

fn task_for(job: Job) -> Task {
    let streamed = |action, request| Task::Request { action, request, arrival: Arrival::Stream };
    match job {
        Job::Open { positions } => Task::Open { positions },
        Job::Positions { after, positions } => Task::Positions { after, positions },
        Job::Store(rows) => Task::Store(rows.into_iter().map(RowToStore::from).collect()),
        Job::Release(request) if request.is_automatic() => Task::AutoRetry,
        Job::Release(request) => streamed(OperatorAction::Retry, request),
        Job::Discard(request) => streamed(OperatorAction::Discard, request),
        Job::Park(request) => streamed(OperatorAction::Park, request),
        Job::Page { busy, busy_rows, rows, bytes } => Task::Page { busy, busy_rows, rows, bytes },
        Job::Delivered(positions) => Task::Delivered(positions),
        Job::PutBack(row) => Task::PutBack(row, None),
        Job::Prune { after, keep } => Task::Prune { after, keep },
    }
}
