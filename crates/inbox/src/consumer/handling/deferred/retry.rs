//! One retry of a deferred message, from `inbox_take` to `inbox_settle`.

use std::sync::Arc;

use lapin::BasicProperties;
use tokio::select;
use tokio::time::{Instant, sleep_until};

use super::properties;
use crate::consumer::Settings;
use crate::consumer::database::driver::Row;
use crate::consumer::errors::BoxError;
use crate::consumer::event::Event;
use crate::consumer::handling::attempt::Attempts;
use crate::consumer::handling::decider::Decider;
use crate::consumer::handling::gate::Turn;
use crate::consumer::handling::job::{Job, Taken};
use crate::consumer::handling::liveness::CANCEL_LIMIT;
use crate::consumer::handling::result::StepResult;
use crate::consumer::handling::store::Store;
use crate::consumer::stop::Stop;
use crate::consumer::telemetry::counters::ConsumerMetrics;
use crate::consumer::telemetry::status::Health;

/// Reads the row that `inbox_take` has returned for a retry.
pub(super) fn read_job(row: &Row, alone: bool, check_sequence: bool) -> Result<Job, BoxError> {
    let message_id: String = row.try_get("message_id")?;
    let (mut event, defect) = match properties::decode(row.try_get("properties")?) {
        Ok(event) => {
            // Such a message was stored without its number, so the inbox would not refuse it again.
            let is_below_one = event.aggregate().is_some() && event.aggregate_seq.is_some_and(|seq| seq < 1);
            (event, (check_sequence && is_below_one).then(|| "its aggregate_seq is not positive".to_owned()))
        }
        Err(error) => {
            let empty = Event::new("", "", false, BasicProperties::default(), Vec::new());
            let defect = format!("its stored properties cannot be read: {error}");
            (Event { message_id: message_id.clone(), ..empty }, Some(defect))
        }
    };
    event.body = row.try_get("body")?;
    let taken = Taken {
        number: row.try_get("number")?,
        attempt: row.try_get("attempt")?,
        source: row.try_get("source")?,
        message_id,
        aggregate: row.try_get("aggregate")?,
        seq: row.try_get("seq")?,
        defect,
    };
    let mut job = Job::new(Arc::new(event), Some(taken), Instant::now());
    job.history.alone = alone;
    Ok(job)
}

/// Does the work of the dispatcher's tasks.
pub(crate) struct Retries {
    settings: Arc<Settings>,
    attempts: Arc<Attempts>,
    store: Arc<Store>,
    decider: Arc<Decider>,
    health: Health,
    metrics: Arc<ConsumerMetrics>,
    stop: Stop,
}

impl Retries {
    pub(crate) fn new(
        settings: &Arc<Settings>,
        attempts: &Arc<Attempts>,
        store: &Arc<Store>,
        decider: &Arc<Decider>,
        health: &Health,
        metrics: &Arc<ConsumerMetrics>,
        stop: &Stop,
    ) -> Self {
        Self {
            settings: Arc::clone(settings),
            attempts: Arc::clone(attempts),
            store: Arc::clone(store),
            decider: Arc::clone(decider),
            health: health.clone(),
            metrics: Arc::clone(metrics),
            stop: stop.clone(),
        }
    }

    /// Performs the steps of a retry, through conflicts and outages.
    pub(super) async fn retry(self: Arc<Self>, mut job: Job, turn: Turn) {
        let _in_progress = self.metrics.start_retry();
        let mut turn = Some(turn);
        loop {
            if job.needs_attempt() {
                let result = self.attempt_unless_stopped(&mut job, &mut turn).await;
                self.decider.decide(&mut job, &result);
            }
            if !job.needs_attempt() {
                // Until it is settled, a message that runs alone would be blamed for the crash of another handler.
                turn = turn.filter(|_| job.history.alone);
                let result = select! {
                    result = Box::pin(self.store.save(&job)) => result,
                    () = self.stop.requested_for(CANCEL_LIMIT) => break,
                };
                self.decider.decide(&mut job, &result);
                if job.is_done() || self.stop.is_requested() {
                    break;
                }
            }
            // The dispatcher's next take clears the problem.
            if let Some(problem) = &job.step.problem {
                self.health.set_retries(Some(problem));
            }
            drop(turn.take());
            select! {
                () = sleep_until(job.due) => {}
                () = self.stop.requested() => {}
            }
        }
        if !job.is_done() {
            let (message_id, aggregate) = (&job.event.message_id, job.event.aggregate());
            tracing::warn!(message_id, aggregate, "an interrupted retry may count as a crash");
        }
    }

    async fn attempt_unless_stopped(&self, job: &mut Job, turn: &mut Option<Turn>) -> StepResult {
        if self.stop.is_requested() {
            return StepResult::Interrupted;
        }
        // Cancelling the attempt drops its connection, which rolls it back.
        select! {
            result = Box::pin(self.attempts.attempt(job, turn)) => result,
            () = self.stop.requested_for(self.settings.drain_limit) => StepResult::Interrupted,
        }
    }
}
