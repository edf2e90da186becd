//! What the consumer writes about a message outside the handler's transaction.

use std::sync::Arc;

use tokio_postgres::types::Type;

use super::baseline::{can_be_baseline, set_baseline};
use super::claim::Claims;
use super::deferred::Deferrals;
use super::job::Job;
use super::liveness::Liveness;
use super::rejection::{Reason, Rejection};
use super::result::StepResult;
use crate::consumer::errors::{BoxError, describe, is_bad_argument, is_invalid, is_locked};
use crate::consumer::event::Event;
use crate::consumer::watchdog::connections::Connections;
use crate::consumer::watchdog::loan::Loan;
use crate::inbox::{Failed, Inbox, Parameters, storable_texts};

/// Records that a message was not handled.
pub(crate) struct Store {
    inbox: Inbox,
    connections: Arc<Connections>,
    claims: Arc<Claims>,
    liveness: Arc<Liveness>,
    /// This is `None` without `retry_for`. Failures are then counted, and the broker keeps the message.
    deferrals: Option<Deferrals>,
}

impl Store {
    pub(crate) fn new(
        inbox: &Inbox,
        connections: &Arc<Connections>,
        claims: &Arc<Claims>,
        liveness: &Arc<Liveness>,
        deferrals: Option<Deferrals>,
    ) -> Self {
        Self {
            inbox: inbox.clone(),
            connections: Arc::clone(connections),
            claims: Arc::clone(claims),
            liveness: Arc::clone(liveness),
            deferrals,
        }
    }

    /// Performs the action `Store`.
    pub(crate) async fn save(&self, job: &Job) -> StepResult {
        self.try_save(job).await.unwrap_or_else(|error| unsaved(&error))
    }

    async fn try_save(&self, job: &Job) -> Result<StepResult, BoxError> {
        let mut loan = self.connections.borrow().await?;
        let result = match &self.deferrals {
            None => self.count_failure(&mut loan, job).await?,
            Some(deferrals) => deferrals.save(&mut loan, job).await?,
        };
        if job.taken.is_none() {
            // The call has removed the note of a started attempt.
            self.liveness.forget(&job.event.message_id);
        }
        Ok(result)
    }

    /// Counts a failed attempt. Each version of the text needs its own transaction, because a rejected one aborts it.
    async fn count_failure(&self, loan: &mut Loan<'_>, job: &Job) -> Result<StepResult, BoxError> {
        set_baseline(&self.inbox, loan, &self.claims.for_delivery(&job.event)).await?;
        let [error, ascii] = storable_texts(job.step.action.failure().map_or("", |failure| &failure.error));
        let mut text = &error;
        loop {
            let parameters: &Parameters<'_> = &[
                (&self.inbox.consumer(), Type::TEXT),
                (&job.event.message_id, Type::TEXT),
                (text, Type::TEXT),
            ];
            match loan
                .call_impatiently("select * from postrider.inbox_record_failure($1, $2, $3)", parameters)
                .await
            {
                Ok(row) => {
                    let Some(attempts) = row.try_get("attempts")? else { return Ok(StepResult::Handled) };
                    return Ok(StepResult::Counted(Failed {
                        attempts,
                        first_at: row.try_get("first_failed_at")?,
                    }));
                }
                Err(refusal) if is_bad_argument(&*refusal) && *text != ascii => text = &ascii,
                // Attempts cannot be counted under this id, so retries would never end.
                Err(refusal) if is_invalid(&*refusal) => return Ok(StepResult::Invalid(error)),
                Err(error) => return Err(error),
            }
        }
    }

    /// Sets the baseline before a message is parked, because its failure may not have done so.
    pub(crate) async fn ensure_baseline(&self, event: &Event, rejection: &Rejection) -> Result<(), BoxError> {
        let claim = self.claims.for_delivery(event);
        // An early message has an aggregate with a baseline, and the id of a mismatch is completed.
        let is_needed = !matches!(rejection.reason, Reason::Early | Reason::Mismatch);
        if is_needed && can_be_baseline(&self.inbox, &claim) {
            set_baseline(&self.inbox, &mut self.connections.borrow().await?, &claim).await?;
        }
        Ok(())
    }
}

/// Classifies an error of a write.
pub(crate) fn unsaved(error: &BoxError) -> StepResult {
    if is_locked(&**error) { StepResult::Locked(describe(&**error)) } else { StepResult::unavailable(error) }
}
