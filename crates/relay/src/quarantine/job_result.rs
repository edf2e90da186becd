//! Applies the result of a quarantine job: updates the index and completes the events or the request behind it.

use std::time::Duration;

use super::Quarantine;
use super::job::{Job, JobId, JobResult};
use super::job_queue::{EventToQuarantine, Item, OnFinish};
use super::task::{Task, TaskOutput, TaskResult};
use crate::context::{Context, Notice, OutcomeKind};
use crate::message::AggregateHash;
use crate::outbox::OperatorAction;
use crate::publish::Scheduler;

/// The longest delay before a failed job is repeated. It is short because the slot may be waiting for the job.
const JOB_BACKOFF_MAX: Duration = Duration::from_secs(5);

impl Quarantine {
    /// `result` is `None` if the task failed or may not have committed.
    pub(crate) fn on_task_result(
        &mut self,
        cx: &mut Context,
        scheduler: &mut Scheduler,
        now: Duration,
        id: JobId,
        result: Option<TaskResult>,
    ) {
        let Some(TaskResult { output, change }) = result else {
            self.waiting.on_task_failed();
            return self.jobs.failed(now, id, |failures| now + cx.backoff(failures).min(JOB_BACKOFF_MAX));
        };
        let Some((task, on_finish)) = self.jobs.finish(id) else { return };
        self.waiting.count(change);
        self.index.undelivered = self.index.undelivered.saturating_add_signed(change.quarantined);
        match (output, &*task, on_finish) {
            (TaskOutput::Job(result), task, on_finish) => {
                self.on_job_result(cx, scheduler, now, task, result, on_finish);
            }
            (TaskOutput::StoredAndReleased { stored, aggregates }, task, on_finish) => {
                self.index.set_releasing(aggregates, true);
                self.on_job_result(cx, scheduler, now, task, stored, on_finish);
            }
            (TaskOutput::Recounted { undelivered, parked }, ..) => {
                self.recount.finish(now);
                self.index.undelivered = undelivered;
                if let Some(mut parked) = parked {
                    parked.sort_unstable();
                    self.index.retain(|key| parked.binary_search(&key).is_ok() || self.jobs.is_storing(key));
                }
            }
            (TaskOutput::Stored { now_us }, ..) => {
                self.waiting.on_stored(cx, now, now_us);
            }
            (TaskOutput::Read { rows, units: count }, Task::Read { units, .. }, _) => {
                self.waiting.on_read(cx, scheduler, now, (units, count), rows);
            }
            (TaskOutput::Due { rows, last, wait }, ..) => {
                self.waiting.on_due(cx, scheduler, now, (last, wait), rows);
            }
            (TaskOutput::Finished, ..) => {
                let (parked, followers) = self.waiting.on_finished(cx, now);
                for (key, first) in parked {
                    self.index.park(key, first);
                }
                for row in followers {
                    self.store_follower(cx, row.aggregate.as_ref(), row.event);
                }
            }
            (TaskOutput::Surveyed(result), ..) => {
                if let Some(counts) = result.counts {
                    self.index.undelivered = counts.quarantined.try_into().unwrap_or_default();
                }
                for (action, request) in self.waiting.on_surveyed(cx, scheduler, now, *result) {
                    self.jobs.push(Item::Request(action, request, None));
                }
            }
            (output, _, on_finish) => panic!("task output {output:?} does not match {on_finish:?}"),
        }
    }

    fn on_job_result(
        &mut self,
        cx: &mut Context,
        scheduler: &mut Scheduler,
        now: Duration,
        task: &Task,
        result: JobResult,
        on_finish: OnFinish,
    ) {
        match (result, on_finish) {
            (JobResult::Opened { parked, undelivered, released, page }, _) => {
                self.index.load(&parked, undelivered, page);
                if released {
                    self.retries.mark_more();
                }
            }
            (JobResult::Positions(page), _) => self.index.add_page(page),
            (JobResult::Stored { new }, OnFinish::CompleteEvents(rows)) => {
                self.index.undelivered += new;
                cx.buffer.last_progress = now;
                for EventToQuarantine { event, aggregate, key, failure, .. } in rows {
                    if key.is_some_and(|key| self.index.is_releasing(key)) {
                        self.retries.mark_more();
                    }
                    *cx.telemetry.counters.quarantined.entry(failure.reason).or_default() += 1;
                    event.record(cx, aggregate.as_ref(), OutcomeKind::Quarantined(failure.reason));
                    event.complete(cx);
                }
            }
            (result, OnFinish::CompleteRequest(streamed)) => {
                cx.telemetry.notify(self.on_request_executed(scheduler, now, task, result));
                if let Some((ack, bytes)) = streamed {
                    cx.buffer.remove(bytes);
                    cx.acks.complete(ack);
                }
            }
            (JobResult::Released { rows, aggregates }, OnFinish::Nothing) => {
                self.auto_retry.finish(now, cx.settings.backoff.max);
                self.index.set_releasing(aggregates, true);
                self.retries.mark_more();
                if rows > 0 {
                    scheduler.probe_routes_now(now);
                }
            }
            (JobResult::Pruned { rows, requests, next }, _) => {
                self.jobs.pruned(now, next);
                if rows + requests > 0 {
                    cx.telemetry.notify(Notice::Pruned { rows, requests });
                }
            }
            (JobResult::Page { rows, more }, _) => {
                for events in self.retries.load(rows, more, cx.settings.mapping.message_bytes_max) {
                    scheduler.push_sequence(events);
                }
            }
            (JobResult::Delivered { rows, free }, OnFinish::UnloadRows(delivered)) => {
                self.retries.unload(delivered);
                self.auto_retry.on_delivery();
                self.on_rows_resolved(rows, &free);
            }
            (JobResult::PutBack, OnFinish::UnloadRows(rows)) => {
                // Cleared only now, because a retry request that ran before this job may have set the flag.
                self.index.set_releasing(rows.first().and_then(|row| row.order_key), false);
                self.retries.unload(rows);
            }
            (result, on_finish) => panic!("job result {result:?} does not match {on_finish:?}"),
        }
    }

    fn on_request_executed(
        &mut self,
        scheduler: &mut Scheduler,
        now: Duration,
        task: &Task,
        result: JobResult,
    ) -> Notice {
        let (Task::Job(Job::Release(request) | Job::Discard(request) | Job::Park(request))
        | Task::EarlyRequest(_, request)) = task
        else {
            unreachable!("{task:?} is not a request")
        };
        let (action, rows) = match result {
            JobResult::Released { rows, aggregates } => {
                self.index.set_releasing(aggregates, true);
                self.retries.mark_more();
                // An operator who retries has probably fixed a route.
                scheduler.probe_routes_now(now);
                (OperatorAction::Retry, rows)
            }
            JobResult::Discarded { rows, free } => {
                self.on_rows_resolved(rows, &free);
                // `postrider.erase` changes its rows before it submits the request, so the counts are unknown.
                if rows < request.positions.len() as u64 {
                    self.waiting.on_task_failed();
                }
                (OperatorAction::Discard, rows)
            }
            JobResult::Parked { rows, aggregates } => {
                self.index.set_releasing(aggregates, false);
                (OperatorAction::Park, rows)
            }
            result => panic!("job result {result:?} does not match {task:?}"),
        };
        Notice::Followed { id: request.id, verb: action.as_str(), rows }
    }

    /// Accounts for delivered or discarded rows. The `free` aggregates have no undelivered row left, but one
    /// with an event still waiting to be stored stays parked, so that later events cannot overtake it.
    fn on_rows_resolved(&mut self, rows: u64, free: &[AggregateHash]) {
        self.index.undelivered = self.index.undelivered.saturating_sub(rows);
        for &key in free.iter().filter(|&&key| !self.jobs.is_storing(key)) {
            self.index.unpark(key);
        }
    }
}
