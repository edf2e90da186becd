//! What the consumer writes about a message outside the handler's transaction.

use std::sync::Arc;

use super::deferred::Deferrals;
use super::job::Job;
use super::liveness::Liveness;
use super::result::StepResult;
use crate::consumer::deadlines::connections::Connections;
use crate::consumer::errors::{BoxError, describe, is_locked};

/// Records that a message was not handled.
pub(crate) struct Store {
    connections: Arc<Connections>,
    liveness: Arc<Liveness>,
    deferrals: Deferrals,
}

impl Store {
    pub(crate) fn new(
        connections: &Arc<Connections>,
        liveness: &Arc<Liveness>,
        deferrals: Deferrals,
    ) -> Self {
        Self { connections: Arc::clone(connections), liveness: Arc::clone(liveness), deferrals }
    }

    /// Performs the action `Store`.
    pub(crate) async fn save(&self, job: &Job) -> StepResult {
        self.try_save(job).await.unwrap_or_else(|error| unsaved(&error))
    }

    async fn try_save(&self, job: &Job) -> Result<StepResult, BoxError> {
        let mut loan = self.connections.borrow().await?;
        let result = self.deferrals.save(&mut loan, job).await?;
        if job.taken.is_none() {
            // The call has removed the note of a started attempt.
            self.liveness.forget(&job.event.message_id);
        }
        Ok(result)
    }
}

/// Classifies an error of a write.
fn unsaved(error: &BoxError) -> StepResult {
    if is_locked(&**error) { StepResult::Locked(describe(&**error)) } else { StepResult::unavailable(error) }
}
