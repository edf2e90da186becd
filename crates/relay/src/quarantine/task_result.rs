//! Applies the result of a quarantine task: updates the index and completes the events or the request behind it.

use std::time::Duration;

use super::Quarantine;
use super::store::EventToStore;
use super::task::{Survey, SurveyResult, Task, TaskId, TaskOutput, TaskResult};
use super::task_queue::{Item, OnFinish};
use crate::context::{Context, Notice, OutcomeKind};
use crate::message::AggregateHash;
use crate::publish::Scheduler;

/// The longest delay before a failed task is repeated. It is short because the slot may be waiting for the task.
const TASK_BACKOFF_MAX: Duration = Duration::from_secs(5);

impl Quarantine {
    /// `result` is `None` if the task failed or may not have committed.
    pub(crate) fn on_task_result(
        &mut self,
        cx: &mut Context,
        scheduler: &mut Scheduler,
        now: Duration,
        id: TaskId,
        result: Option<TaskResult>,
    ) {
        let Some(TaskResult { output, change, last_decision }) = result else {
            self.waiting.on_task_failed();
            return self.tasks.failed(now, id, |failures| now + cx.backoff(failures).min(TASK_BACKOFF_MAX));
        };
        let Some((task, on_finish)) = self.tasks.finish(id) else { return };
        self.waiting.count(change);
        if self.decisions.on_task_result(last_decision) {
            // This task may already have read the rows of a retry, which must not fail because their route has given up.
            scheduler.probe_routes_now(now);
        }
        self.index.undelivered = self.index.undelivered.saturating_add_signed(change.quarantined);
        match (output, &*task, on_finish) {
            (TaskOutput::Opened { parked, discarded, erased, undelivered, released, page }, ..) => {
                self.index.load(&parked, undelivered, page);
                self.decisions.start_after(last_decision, discarded, *erased);
                if released {
                    self.retries.note_more();
                }
            }
            (TaskOutput::Positions(page), ..) => self.index.add_page(page),
            (TaskOutput::Quarantined { released, free }, _, OnFinish::CompleteEvents(rows)) => {
                self.index.set_releasing(released, true);
                self.on_rows_resolved(0, &free);
                self.on_quarantined(cx, now, rows);
            }
            (TaskOutput::Changed { rows, aggregates }, Task::Delivered(_), on_finish) => {
                self.release(cx, on_finish);
                self.auto_retry.on_delivery();
                self.on_rows_resolved(rows, &aggregates);
            }
            (TaskOutput::Changed { rows, aggregates }, Task::AutoRetry, _) => {
                self.auto_retry.finish(now, cx.settings.backoff.max);
                self.index.set_releasing(aggregates, true);
                self.retries.note_more();
                if rows > 0 {
                    scheduler.probe_routes_now(now);
                }
            }
            (TaskOutput::Changed { rows, aggregates }, Task::Request { action, request, .. }, on_finish) => {
                self.release(cx, on_finish);
                self.on_executed(cx, scheduler, now, (*action, request), rows, aggregates);
            }
            (TaskOutput::Refreshed(aggregates), Task::Refresh(refresh), on_finish) => {
                self.release(cx, on_finish);
                self.on_refreshed(cx, scheduler, now, refresh, &aggregates);
            }
            (TaskOutput::Page { rows, more }, ..) => self.retries.load(cx, scheduler, rows, more),
            (TaskOutput::Done, _, OnFinish::UnloadRows(rows)) => {
                // Cleared only now, because a retry request that ran before this task may have set the flag.
                self.index.set_releasing(rows.first().and_then(|row| row.order_key), false);
                self.retries.unload(rows);
            }
            (TaskOutput::Pruned { rows, requests, next }, ..) => {
                self.tasks.pruned(now, next);
                if rows + requests > 0 {
                    cx.telemetry.notify(Notice::Pruned { rows, requests });
                }
            }
            (TaskOutput::Recounted { undelivered, parked }, ..) => {
                self.recount.finish(now);
                self.index.undelivered = undelivered;
                if let Some(mut parked) = parked {
                    parked.sort_unstable();
                    self.index.retain(|key| parked.binary_search(&key).is_ok() || self.tasks.is_storing(key));
                }
            }
            (TaskOutput::Stored { now_us }, ..) => self.waiting.on_stored(cx, now, now_us),
            (TaskOutput::Read { rows, units: count }, Task::Read { units, .. }, _) => {
                self.waiting.on_read(cx, scheduler, now, (units, count), rows);
            }
            (TaskOutput::Due { rows, last, wait }, ..) => {
                self.waiting.on_due(cx, scheduler, now, (last, wait), rows);
            }
            (TaskOutput::Done, Task::Finish { failed, .. }, _) => {
                if !failed.is_empty() {
                    self.look_for_released_rows();
                }
                let (parked, followers) = self.waiting.on_finished(cx, now);
                for (key, first) in parked {
                    self.index.park(key, first);
                }
                for row in followers {
                    self.store_follower(cx, row.aggregate.as_ref(), row.event);
                }
            }
            (TaskOutput::Surveyed(result), Task::Survey(survey), _) => {
                self.on_surveyed(cx, scheduler, now, survey, *result);
            }
            (output, task, _) => panic!("{output:?} is not the output of {task:?}"),
        }
    }

    fn on_surveyed(
        &mut self,
        cx: &mut Context,
        scheduler: &mut Scheduler,
        now: Duration,
        survey: &Survey,
        result: SurveyResult,
    ) {
        if let Some(counts) = result.counts {
            self.index.undelivered = counts.quarantined.try_into().unwrap_or_default();
            self.look_for_released_rows();
        }
        let (requests, decisions) = self.waiting.on_surveyed(cx, scheduler, now, result);
        if survey.decisions_after.is_some() {
            self.decisions.on_surveyed(decisions);
        }
        for (action, request) in requests {
            self.tasks.push(Item::Request(action, request, None));
        }
    }

    /// Frees the rows or the request that waited for a task.
    fn release(&mut self, cx: &mut Context, on_finish: OnFinish) {
        match on_finish {
            OnFinish::UnloadRows(delivered) => self.retries.unload(delivered),
            OnFinish::CompleteRequest(Some((ack, bytes))) => {
                cx.buffer.remove(bytes);
                cx.acks.complete(ack);
            }
            _ => {}
        }
    }

    /// Completes the failed events whose rows are committed.
    fn on_quarantined(&mut self, cx: &mut Context, now: Duration, rows: Vec<EventToStore>) {
        cx.buffer.last_progress = now;
        for row in rows {
            let reason = row.reason();
            let EventToStore { event, aggregate, key, .. } = row;
            if key.is_some_and(|key| self.index.is_releasing(key)) {
                self.retries.note_more();
            }
            *cx.telemetry.counters.quarantined.entry(reason).or_default() += 1;
            event.record(cx, aggregate.as_ref(), OutcomeKind::Quarantined(reason));
            event.complete(cx);
        }
    }

    /// Accounts for delivered or discarded rows. The `free` aggregates have no undelivered row left.
    pub(super) fn on_rows_resolved(&mut self, rows: u64, free: &[AggregateHash]) {
        self.index.undelivered = self.index.undelivered.saturating_sub(rows);
        for &key in free {
            self.unpark(key);
        }
    }
}
