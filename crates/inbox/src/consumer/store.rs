//! What the consumer writes about a message outside the handler's transaction.

use tokio::time::timeout;

use super::claim::Claim;
use super::connect::{BoxError, Connect, Database, describe};
use super::event::Event;
use super::job::Job;
use super::parking::{Reason, Rejection};
use super::policy::Policy;
use super::result::StepResult;
use super::transaction::{is_conflict, sqlstate};
use super::{REQUEST_TIMEOUT, Shared};
use crate::error::Error;
use crate::inbox::{Message, storable_texts};

const LOCK_NOT_AVAILABLE: &str = "55P03";

impl<C: Connect, H> Shared<C, H> {
    /// Performs the action `Store`. A connection that can be reused is left in `idle`.
    pub(super) async fn save(&self, job: &Job, idle: &mut Option<Database>) -> StepResult {
        self.try_save(job, idle).await.unwrap_or_else(|error| unsaved(&error))
    }

    async fn try_save(&self, job: &Job, idle: &mut Option<Database>) -> Result<StepResult, BoxError> {
        let mut database = self.take_database(idle).await?;
        let write = async {
            match self.policy {
                Policy::Parking => self.count_failure(&mut database, job).await,
                Policy::Deferring { retry_for } => self.save_deferred(&mut database, job, retry_for).await,
            }
        };
        let result = timeout(REQUEST_TIMEOUT, write).await??;
        *idle = Some(database);
        if job.taken.is_none() {
            // The call has removed the note of a started attempt.
            self.liveness.noted().remove(&job.event.message_id);
        }
        Ok(result)
    }

    /// Counts a failed attempt. Each version of the text needs its own transaction, because a rejected one aborts it.
    async fn count_failure(&self, database: &mut Database, job: &Job) -> Result<StepResult, Error> {
        self.set_baseline(database, &self.claim_for(&job.event)).await?;
        let [error, ascii] = storable_texts(job.step.action.failure().map_or("", |failure| &failure.error));
        let mut text = &error;
        loop {
            let transaction = database.begin().await?;
            match self.inbox.record(transaction.client(), Message::new(&job.event.message_id), text).await {
                Ok(counted) => {
                    transaction.commit().await?;
                    return Ok(counted.map_or(StepResult::Handled, StepResult::Counted));
                }
                Err(Error::Argument(_)) if *text != ascii => text = &ascii,
                // Attempts cannot be counted under this id, so retries would never end.
                Err(Error::Argument(_) | Error::TwoPhase(_)) => return Ok(StepResult::Invalid(error)),
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the message with its sequence number, if that can become the baseline of its aggregate.
    fn baseline_message<'a>(&self, claim: &'a Claim<'_>) -> Option<Message<'a>> {
        let message = Message::new(claim.id).sequence(claim.aggregate.as_deref()?, claim.seq?);
        self.inbox.baseline(message).map(|_| message)
    }

    /// Keeps a later message from becoming the baseline of a new aggregate, which would make this one stale.
    pub(super) async fn set_baseline(&self, database: &mut Database, claim: &Claim<'_>) -> Result<(), Error> {
        let Some(message) = self.baseline_message(claim) else { return Ok(()) };
        let transaction = database.begin().await?;
        self.inbox.set_baseline(transaction.client(), message).await?;
        // After an error that was tolerated, this rolls back.
        Ok(transaction.commit().await?)
    }

    /// Sets the baseline before a message is parked, because its failure may not have done so.
    pub(super) async fn ensure_baseline(
        &self,
        event: &Event,
        rejection: &Rejection,
        idle: &mut Option<Database>,
    ) -> Result<(), BoxError> {
        let claim = self.claim_for(event);
        // An early message has an aggregate with a baseline, and the id of a mismatch is completed.
        let is_needed = !matches!(rejection.reason, Reason::Early | Reason::Mismatch);
        if is_needed && self.baseline_message(&claim).is_some() {
            let mut database = self.take_database(idle).await?;
            timeout(REQUEST_TIMEOUT, self.set_baseline(&mut database, &claim)).await??;
            *idle = Some(database);
        }
        Ok(())
    }
}

/// Classifies an error of a write.
pub(super) fn unsaved(error: &BoxError) -> StepResult {
    let error = &**error;
    if sqlstate(error) == LOCK_NOT_AVAILABLE || is_conflict(error) {
        StepResult::Locked(describe(error))
    } else {
        StepResult::Outage(describe(error))
    }
}
