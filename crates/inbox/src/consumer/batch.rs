//! Handles several messages in one transaction.
//!
//! A batch deals only with success. After any other result it is rolled back, and its messages are handled singly.

use tokio::time::Instant;

use super::connect::{BoxError, Connect, Database, describe};
use super::handle::Handle;
use super::outcome::Outcome;
use super::scheduler::Delivery;
use super::transaction::{check_guard, commit, roll_back};
use super::worker::{AttemptResult, Worker};
use crate::inbox::Verdict;

enum BatchResult {
    Committed(Vec<Outcome>),
    /// The handler failed on the message with this index.
    Failed(usize, AttemptResult),
    /// A message is early or a mismatch.
    Refused,
}

impl<C: Connect, H: Handle> Worker<C, H> {
    /// Returns whether the batch was committed. A connection that can be reused is left in `idle`.
    pub(super) async fn work_on_batch(self, batch: &mut [Delivery], idle: &mut Option<Database>) -> bool {
        self.try_batch(batch, idle).await.unwrap_or_else(|error| {
            tracing::info!("a batch failed, so its messages are handled singly: {}", describe(&*error));
            false
        })
    }

    async fn try_batch(&self, batch: &mut [Delivery], idle: &mut Option<Database>) -> Result<bool, BoxError> {
        let mut database = self.take_database(idle).await?;
        let started = Instant::now();
        let result = self.in_turn(false, self.attempt_batch(batch, &mut database)).await;
        let share = started.elapsed() / u32::try_from(batch.len()).unwrap_or(u32::MAX);
        let committed = match result.ok_or("it exceeded the time limit")?? {
            BatchResult::Committed(outcomes) => {
                for (delivery, outcome) in batch.iter().zip(outcomes) {
                    self.shared.report(&delivery.event, outcome, share);
                }
                true
            }
            BatchResult::Failed(index, AttemptResult::Lost(error)) => {
                batch[index].lost = true;
                return Err(error.into());
            }
            BatchResult::Failed(index, result) => {
                batch[index].duration = share;
                // If this finds the message completed by another process, so does its next claim.
                self.record_result(&mut batch[index], &mut database, result).await?;
                false
            }
            BatchResult::Refused => false,
        };
        *idle = Some(database);
        Ok(committed)
    }

    /// Claims, handles and commits. An error cannot be attributed to one message.
    async fn attempt_batch(
        &self,
        batch: &[Delivery],
        database: &mut Database,
    ) -> Result<BatchResult, BoxError> {
        let check_sequence = self.shared.settings.check_sequence;
        let aggregates: Vec<_> =
            batch.iter().map(|delivery| delivery.event.aggregate().filter(|_| check_sequence)).collect();
        let messages: Vec<_> = std::iter::zip(batch, &aggregates)
            .map(|(Delivery { event, .. }, name)| event.message(name.as_deref().zip(event.aggregate_seq)))
            .collect();
        let (transaction, verdicts) = database.begin_claims(&self.shared.inbox, &messages).await?;
        let outcomes = verdicts.into_iter().map(|verdict| match verdict {
            Verdict::Process => Some(Outcome::Process),
            Verdict::Duplicate => Some(Outcome::Duplicate),
            Verdict::Stale => Some(Outcome::Stale),
            Verdict::Early | Verdict::Mismatch => None,
        });
        let Some(outcomes) = outcomes.collect::<Option<Vec<_>>>() else { return Ok(BatchResult::Refused) };
        for index in (0..batch.len()).filter(|&index| outcomes[index] == Outcome::Process) {
            // The next handler must not run unless this one has left the transaction intact.
            let handled = match self.call_handler(&batch[index].event, &transaction).await {
                Ok(()) => check_guard(&transaction).await.map_err(Into::into),
                failed => failed,
            };
            if let Err(error) = handled {
                let state = roll_back(transaction).await;
                return Ok(BatchResult::Failed(index, self.classify(error, state)));
            }
        }
        commit(transaction).await.map_err(|(error, _)| error)?;
        Ok(BatchResult::Committed(outcomes))
    }
}
