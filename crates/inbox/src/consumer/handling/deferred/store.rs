//! Stores a delivery that was not handled, or the end of a retry.

use std::sync::Arc;
use std::time::Duration;

use tokio_postgres::types::Type;

use super::properties;
use crate::consumer::Settings;
use crate::consumer::deadlines::loan::Loan;
use crate::consumer::deadlines::ticket::TICKET;
use crate::consumer::errors::{BoxError, is_bad_argument};
use crate::consumer::event::Event;
use crate::consumer::handling::claim::Claims;
use crate::consumer::handling::job::{Job, Taken};
use crate::consumer::handling::result::StepResult;
use crate::consumer::handling::step::{Cause, Failure};
use crate::consumer::outcome::Outcome;
use crate::error::Error;
use crate::inbox::{Inbox, Parameters, storable_texts};

/// With one worker, a retry keeps the deliveries waiting. The setting makes failing retries leave them half of the time.
const SETTLE: &str = "select postrider.inbox_settle($1, $2, make_interval(secs => $3), $4, $5)
    from set_config('postrider.serial', $6, true)";

/// Writes to the deferred messages of one consumer and queue.
pub(crate) struct Deferrals {
    settings: Arc<Settings>,
    inbox: Inbox,
    claims: Arc<Claims>,
    retry_for: Duration,
}

impl Deferrals {
    pub(crate) fn new(
        settings: &Arc<Settings>,
        inbox: &Inbox,
        claims: &Arc<Claims>,
        retry_for: Duration,
    ) -> Self {
        Self { settings: Arc::clone(settings), inbox: inbox.clone(), claims: Arc::clone(claims), retry_for }
    }

    pub(crate) async fn save(&self, loan: &mut Loan<'_>, job: &Job) -> Result<StepResult, BoxError> {
        let failure = job.step.action.failure();
        let state = match &job.taken {
            Some(taken) => self.settle(loan, taken, failure).await?,
            None => self.defer(loan, &job.event, failure).await?,
        };
        Ok(match state.as_str() {
            "retrying" => StepResult::Retrying,
            "blocked" => StepResult::Blocked,
            "stopped" => StepResult::Stopped,
            "full" => StepResult::Full,
            "hold" => StepResult::Hold,
            "handled" => StepResult::Handled,
            "duplicate" => StepResult::Settled(Outcome::Duplicate),
            "stale" => StepResult::Settled(Outcome::Stale),
            _ => return Err(Error::Unknown(state).into()),
        })
    }

    /// Calls `inbox_defer`, and again with less text for as long as the database cannot represent it.
    async fn defer(
        &self,
        loan: &mut Loan<'_>,
        event: &Event,
        failure: Option<&Failure>,
    ) -> Result<String, BoxError> {
        let (claim, properties) = (self.claims.for_delivery(event), properties::encode(event));
        let (id, aggregate) = (event.usable_id(), claim.aggregate.as_deref());
        // The function has a better text for a missing id than the claim's error.
        let [error, ascii] = error_texts(failure.filter(|_| !claim.id.is_empty()));
        // Storing a poison message makes it the baseline of a new aggregate, which `start_at_one` forbids. Without a
        // reason it is due at once, and its retry stops it.
        let cause = failure.map(|failure| failure.cause);
        let reason = cause
            .filter(|cause| !(self.inbox.start_at_one && *cause == Cause::BadProperty))
            .map(Cause::reason);
        // A defective message never reaches a claim, so it would be held again and again.
        let may_hold = if failure.is_none() { "on" } else { "off" };
        // The setting allows the result `hold`.
        let call = format!(
            "select postrider.inbox_defer($1, $2, $3, $4, make_interval(secs => $5), $6, $7, $8,
                aggregate => $9, seq => $10), {TICKET}
            from set_config('postrider.may_hold', $11, true)"
        );
        let mut fallbacks = [(id, aggregate, &ascii), (None, None, &ascii)].into_iter();
        let mut texts = (id, aggregate, &error);
        loop {
            let parameters: &Parameters<'_> = &[
                (&self.inbox.consumer(), Type::TEXT),
                (&texts.0, Type::TEXT),
                (&event.body, Type::BYTEA),
                (&properties, Type::BYTEA),
                (&self.retry_for.as_secs_f64(), Type::FLOAT8),
                (&reason, Type::TEXT),
                (texts.2, Type::TEXT),
                (&self.settings.queue, Type::TEXT),
                (&texts.1, Type::TEXT),
                (&claim.seq, Type::INT8),
                (&may_hold, Type::TEXT),
            ];
            match loan.call_durably(&call, parameters).await {
                Ok(row) => return row.try_get("inbox_defer"),
                Err(error) if is_bad_argument(&*error) => texts = fallbacks.next().ok_or(error)?,
                Err(error) => return Err(error),
            }
        }
    }

    /// Calls `inbox_settle`, and again in ASCII if the database cannot represent the error.
    async fn settle(
        &self,
        loan: &mut Loan<'_>,
        taken: &Taken,
        failure: Option<&Failure>,
    ) -> Result<String, BoxError> {
        let [error, ascii] = error_texts(failure);
        let serial = if self.settings.is_serial() { "on" } else { "off" };
        let mut text = &error;
        loop {
            let parameters: &Parameters<'_> = &[
                (&taken.number, Type::INT8),
                (&taken.attempt, Type::INT8),
                (&self.retry_for.as_secs_f64(), Type::FLOAT8),
                (&failure.map(|failure| failure.cause.reason()), Type::TEXT),
                (text, Type::TEXT),
                (&serial, Type::TEXT),
            ];
            match loan.call(SETTLE, parameters).await {
                Err(refusal) if is_bad_argument(&*refusal) && *text != ascii => text = &ascii,
                settled => return settled?.try_get("inbox_settle"),
            }
        }
    }
}

/// The error's text, and a fallback for a database whose encoding lacks some of its characters.
fn error_texts(failure: Option<&Failure>) -> [Option<String>; 2] {
    failure.map_or([None, None], |failure| storable_texts(&failure.error).map(Some))
}
