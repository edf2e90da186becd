//! What the consumer writes about a message outside the handler's transaction.

use tokio_postgres::types::Type;

use super::claim::Claim;
use super::job::Job;
use super::policy::Policy;
use super::rejection::{Reason, Rejection};
use super::result::StepResult;
use crate::consumer::Shared;
use crate::consumer::errors::{BoxError, describe, is_bad_argument, is_invalid, is_locked, sqlstate};
use crate::consumer::event::Event;
use crate::consumer::watchdog::loan::Loan;
use crate::inbox::{Failed, Parameters, SET_BASELINE, can_skip_baseline, storable_texts};

impl Shared {
    /// Performs the action `Store`.
    pub(crate) async fn save(&self, job: &Job) -> StepResult {
        self.try_save(job).await.unwrap_or_else(|error| unsaved(&error))
    }

    async fn try_save(&self, job: &Job) -> Result<StepResult, BoxError> {
        let mut loan = self.connections.borrow().await?;
        let result = match self.policy {
            Policy::Parking => self.count_failure(&mut loan, job).await?,
            Policy::Deferring { retry_for } => self.save_deferred(&mut loan, job, retry_for).await?,
        };
        if job.taken.is_none() {
            // The call has removed the note of a started attempt.
            self.liveness.noted().remove(&job.event.message_id);
        }
        Ok(result)
    }

    /// Counts a failed attempt. Each version of the text needs its own transaction, because a rejected one aborts it.
    async fn count_failure(&self, loan: &mut Loan<'_>, job: &Job) -> Result<StepResult, BoxError> {
        self.set_baseline(loan, &self.claim_for(&job.event)).await?;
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

    /// Whether the message's sequence number can become the baseline of its aggregate.
    fn can_be_baseline(&self, claim: &Claim<'_>) -> bool {
        claim.aggregate.is_some() && claim.seq.is_some() && !self.inbox.start_at_one
    }

    /// Keeps a later message from becoming the baseline of a new aggregate, which would make this one stale.
    pub(crate) async fn set_baseline(&self, loan: &mut Loan<'_>, claim: &Claim<'_>) -> Result<(), BoxError> {
        if !self.can_be_baseline(claim) {
            return Ok(());
        }
        let parameters: &Parameters<'_> = &[
            (&self.inbox.consumer(), Type::TEXT),
            (&claim.id, Type::TEXT),
            (&claim.aggregate, Type::TEXT),
            (&claim.seq, Type::INT8),
            (&claim.source, Type::TEXT),
        ];
        match loan.call_impatiently(SET_BASELINE, parameters).await {
            Err(error) if !can_skip_baseline(sqlstate(&*error)) => Err(error),
            _ => Ok(()),
        }
    }

    /// Sets the baseline before a message is parked, because its failure may not have done so.
    pub(crate) async fn ensure_baseline(&self, event: &Event, rejection: &Rejection) -> Result<(), BoxError> {
        let claim = self.claim_for(event);
        // An early message has an aggregate with a baseline, and the id of a mismatch is completed.
        let is_needed = !matches!(rejection.reason, Reason::Early | Reason::Mismatch);
        if is_needed && self.can_be_baseline(&claim) {
            self.set_baseline(&mut self.connections.borrow().await?, &claim).await?;
        }
        Ok(())
    }
}

/// Classifies an error of a write.
pub(crate) fn unsaved(error: &BoxError) -> StepResult {
    if is_locked(&**error) { StepResult::Locked(describe(&**error)) } else { StepResult::unavailable(error) }
}
