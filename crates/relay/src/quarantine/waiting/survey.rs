//! Asks the database once a second for what the stream does not tell, or tells too late: the age of the waiting rows,
//! cancellations, decisions, and the requests that are stuck behind a full buffer. A relay without stored events asks
//! nothing while it keeps up with the stream.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{SpilledAggregate, WaitingRows};
use crate::context::Context;
use crate::outbox::{Decision, OperatorAction, Request, StoredRequest};
use crate::pgoutput::Position;
use crate::publish::Scheduler;
use crate::quarantine::row::Unit;
use crate::quarantine::task::{Survey, SurveyResult, Task};

const SURVEY_EVERY: Duration = Duration::from_secs(1);

/// What the next survey asks, and the answers of the last one.
#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(super) struct SurveyTimer {
    /// `None` until the first survey of the session has finished.
    due: Option<Duration>,
    /// Run the next survey even if no row is waiting.
    is_requested: bool,
    needs_counts: bool,
    /// Since when reading has paused at least once.
    paused_since: Option<Duration>,
    /// The requests that were executed ahead of the stream, or were not valid.
    early_requests: BTreeSet<i64>,
    oldest_from: Option<Position>,
    last_cancellation: i64,
    pub(super) oldest_us: Option<i64>,
    pub(super) lateness: Duration,
    /// The next survey should not wait for its interval.
    is_urgent: bool,
    /// It runs even during a pause.
    pub(super) is_forced: bool,
    /// An operator could decide about a quarantined row.
    has_quarantined_rows: bool,
    /// The id after which there are decisions to read.
    decisions_after: Option<i64>,
}

impl SurveyTimer {
    pub(super) fn has_run(&self) -> bool {
        self.due.is_some()
    }

    pub(super) fn count_again(&mut self) {
        (self.needs_counts, self.is_requested) = (true, true);
    }

    pub(super) fn on_spilled(&mut self, position: Position, committed_us: i64) {
        self.oldest_from = Some(self.oldest_from.map_or(position, |oldest| oldest.min(position)));
        self.oldest_us.get_or_insert(committed_us);
    }
}

impl WaitingRows {
    /// Notes that a task may have committed unobserved, so that its change of the counts is unknown.
    pub(in crate::quarantine) fn on_task_failed(&mut self) {
        self.survey.count_again();
    }

    /// Counts the rows again without delay, because a decision has changed their numbers.
    pub(in crate::quarantine) fn count_now(&mut self) {
        (self.survey.needs_counts, self.survey.is_urgent) = (true, true);
    }

    /// Tells the next survey whether to look for new decisions, and after which id it should read those that are known.
    pub(in crate::quarantine) fn watch_decisions(&mut self, has_quarantined_rows: bool, after: Option<i64>) {
        (self.survey.has_quarantined_rows, self.survey.decisions_after) = (has_quarantined_rows, after);
    }

    /// Notes that reading is paused, so that operators' requests may be waiting in the stream.
    pub(in crate::quarantine) fn on_paused(&mut self, now: Duration) {
        self.survey.paused_since.get_or_insert(now);
    }

    /// Notes that the stream would bring a decision late, so that surveys have to look for one.
    pub(in crate::quarantine) fn on_behind(&mut self) {
        self.survey.is_requested = true;
    }

    /// Notes that the stream had a request that starts or cancels replays. The survey reads cancellations from the table.
    pub(in crate::quarantine) fn on_replay_control(&mut self) {
        self.survey.is_urgent = true;
    }

    pub(in crate::quarantine) fn look_for_cancellations(&mut self) {
        (self.survey.is_urgent, self.survey.is_forced) = (true, true);
    }

    pub(super) fn next_survey(&mut self, cx: &mut Context, now: Duration) -> Option<Task> {
        let (timer, counts) = (&mut self.survey, self.counts);
        let Some(due) = timer.due else {
            return Some(Task::Survey(Survey { aggregates: true, counts: true, ..Survey::default() }));
        };
        // A short pause ends before a request could notice it.
        let was_paused = timer.paused_since.is_some_and(|since| since + SURVEY_EVERY <= now);
        let has_rows = counts.spilled > 0 || counts.scheduled > 0 || timer.has_quarantined_rows;
        let is_wanted = timer.is_requested || has_rows || cx.replays.is_active();
        if !(timer.is_urgent || was_paused || timer.decisions_after.is_some() || (is_wanted && due <= now)) {
            return None;
        }
        (timer.is_requested, timer.is_urgent, timer.is_forced) = (false, false, false);
        timer.paused_since.take_if(|_| was_paused);
        Some(Task::Survey(Survey {
            aggregates: false,
            counts: std::mem::take(&mut timer.needs_counts),
            requests_except: was_paused.then(|| timer.early_requests.iter().copied().collect()),
            decisions_after: timer.decisions_after,
            oldest_from: timer.oldest_from,
            cancellations_after: (counts.scheduled > 0).then_some(timer.last_cancellation),
        }))
    }

    /// Applies the answers, and returns the requests to execute ahead of the stream and the new decisions.
    pub(in crate::quarantine) fn on_surveyed(
        &mut self,
        cx: &mut Context,
        scheduler: &mut Scheduler,
        now: Duration,
        result: SurveyResult,
    ) -> (Vec<(OperatorAction, Request)>, Vec<Decision>) {
        for (key, first, rows) in result.aggregates {
            self.spilled.insert(key, SpilledAggregate::new(first, rows));
            self.turns.push(Unit::Aggregate(key));
        }
        if let Some(counts) = result.counts {
            self.counts = counts;
            if counts.scheduled > 0 {
                self.wake_for_due_rows(now, Duration::ZERO);
            }
        }
        self.first_due.take_if(|due| *due <= now);
        let timer = &mut self.survey;
        timer.due = Some(now + SURVEY_EVERY);
        timer.lateness = result.lateness;
        (timer.oldest_from, timer.oldest_us) = result.oldest.unzip();
        timer.last_cancellation = result.last_cancellation.unwrap_or(timer.last_cancellation);
        let (mut early, mut decisions, mut cancelled) = (Vec::new(), Vec::new(), Vec::new());
        for row in result.requests {
            match StoredRequest::parse(row.id, &row.verb, &row.argument, &row.by) {
                Some(StoredRequest::CancelReplays(ids)) => cancelled.push(ids),
                Some(StoredRequest::Decision(decision)) => decisions.push(decision),
                Some(StoredRequest::Quarantine(action, request)) => {
                    timer.early_requests.insert(row.id);
                    early.push((action, request));
                }
                // The error is logged when the stream reaches the request.
                None => _ = timer.early_requests.insert(row.id),
            }
        }
        if cx.replays.cancel(cancelled) {
            scheduler.retry_now(|head| cx.replays.is_cancelled(head.replay));
            self.turns.probe_now(now);
        }
        (early, decisions)
    }
}
