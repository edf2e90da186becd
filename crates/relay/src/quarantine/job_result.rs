//! Applies the result of a quarantine job: updates the index and completes the events or the request behind it.

use std::time::Duration;

use super::Quarantine;
use super::job::{Job, JobId, JobResult};
use super::job_queue::{EventToQuarantine, OnFinish};
use crate::context::{Context, Notice, OutcomeKind};
use crate::message::AggregateHash;
use crate::outbox::OperatorAction;
use crate::publish::Scheduler;

/// The longest delay before a failed job is repeated. It is short because the slot may be waiting for the job.
const JOB_BACKOFF_MAX: Duration = Duration::from_secs(5);

impl Quarantine {
    /// `result` is `None` if the job failed or may not have committed.
    pub(crate) fn on_job_result(
        &mut self,
        cx: &mut Context,
        scheduler: &mut Scheduler,
        now: Duration,
        id: JobId,
        result: Option<JobResult>,
    ) {
        let Some(result) = result else {
            return self.jobs.failed(now, id, |failures| now + cx.backoff(failures).min(JOB_BACKOFF_MAX));
        };
        let Some((job, on_finish)) = self.jobs.finish(id) else { return };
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
            (result, OnFinish::CompleteRequest(ack, bytes)) => {
                cx.telemetry.notify(self.on_request_executed(scheduler, now, &job, result));
                cx.buffer.remove(bytes);
                cx.acks.complete(ack);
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
        job: &Job,
        result: JobResult,
    ) -> Notice {
        let (request, action, rows) = match (job, result) {
            (Job::Release(request), JobResult::Released { rows, aggregates }) => {
                self.index.set_releasing(aggregates, true);
                self.retries.mark_more();
                // An operator who retries has probably fixed a route.
                scheduler.probe_routes_now(now);
                (request, OperatorAction::Retry, rows)
            }
            (Job::Discard(request), JobResult::Discarded { rows, free }) => {
                self.on_rows_resolved(rows, &free);
                (request, OperatorAction::Discard, rows)
            }
            (Job::Park(request), JobResult::Parked { rows, aggregates }) => {
                self.index.set_releasing(aggregates, false);
                (request, OperatorAction::Park, rows)
            }
            (job, result) => panic!("job result {result:?} does not match {job:?}"),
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
