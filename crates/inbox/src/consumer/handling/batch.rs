//! Handles several messages in one transaction.
//!
//! The first message is claimed like a single one. One statement then claims the others, up to the first that cannot be
//! handled now. The claims precede the handlers, so a batch either handles all its claimed messages or is rolled back.
//!
//! If a handler fails, its message is handled singly, and the others form batches again. After any other failure, the
//! messages that the batch has reached are handled singly.
//!
//! The step of the message that has failed waits until the earlier messages of its aggregate are done. Those were
//! rolled back with it, and it would overtake them if it were stored first or became the baseline.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::attempt::{Attempts, after_handler};
use super::claim::{Claimed, Claims};
use super::decider::Decider;
use super::gate::Gate;
use super::result::StepResult;
use super::scheduler::Delivery;
use crate::consumer::Settings;
use crate::consumer::deadlines::connections::Connections;
use crate::consumer::deadlines::loan::Loan;
use crate::consumer::deadlines::transaction::{State, Transaction};
use crate::consumer::errors::{BoxError, describe, is_conflict, is_disconnect, is_invalid, sqlstate};
use crate::consumer::handle_error::HandleError;
use crate::consumer::outcome::Outcome;

/// For how long batches take turns after one of them had a conflict. Concurrent batches that update the same rows
/// would deadlock again and again.
const TURNS: Duration = Duration::from_secs(30);

/// Fails if the handler before it has ended or aborted the transaction, so that the next one cannot write outside it. It
/// also fails after a rollback to the savepoint of an earlier handler, which sqlx sends if a nested commit is cancelled.
const CHECK: &str = "move postrider_batch";

/// What a batch has achieved.
#[derive(Clone, Copy, Debug)]
pub(crate) enum BatchEnd {
    /// This many of its first messages can be acknowledged.
    Committed(usize),
    /// The database is unavailable.
    Outage,
}

/// Makes the attempts at batches.
pub(crate) struct Batcher {
    settings: Arc<Settings>,
    connections: Arc<Connections>,
    claims: Arc<Claims>,
    gate: Gate,
    attempts: Arc<Attempts>,
    decider: Arc<Decider>,
    /// Until when batches run one at a time, because one of them had a conflict.
    turns_until: Mutex<Instant>,
}

impl Batcher {
    pub(crate) fn new(
        settings: &Arc<Settings>,
        connections: &Arc<Connections>,
        claims: &Arc<Claims>,
        gate: &Gate,
        attempts: &Arc<Attempts>,
        decider: &Arc<Decider>,
    ) -> Self {
        Self {
            settings: Arc::clone(settings),
            connections: Arc::clone(connections),
            claims: Arc::clone(claims),
            gate: gate.clone(),
            attempts: Arc::clone(attempts),
            decider: Arc::clone(decider),
            turns_until: Mutex::new(Instant::now()),
        }
    }

    pub(crate) async fn work_on(&self, batch: &mut [Delivery], draining: &AtomicBool) -> BatchEnd {
        let mut outcomes = Vec::new();
        let Err(error) = self.try_batch(batch, draining, &mut outcomes).await else {
            return BatchEnd::Committed(outcomes.len());
        };
        for delivery in &mut batch[..outcomes.len().max(1)] {
            delivery.batchable = false;
        }
        tracing::warn!("a batch failed, so its messages are handled singly: {}", describe(&*error));
        if is_conflict(&*error) {
            self.take_turns();
        } else if outcomes.is_empty() && !is_invalid(&*error) {
            self.decider.note_outage();
            return BatchEnd::Outage;
        }
        BatchEnd::Committed(0)
    }

    /// Leaves the outcomes of the committed messages in `outcomes`, or after an error those of the messages reached.
    async fn try_batch(
        &self,
        batch: &mut [Delivery],
        draining: &AtomicBool,
        outcomes: &mut Vec<Outcome>,
    ) -> Result<(), BoxError> {
        let _turn = self.gate.turn(false).await;
        let mut loan = self.connections.borrow().await?;
        let started = Instant::now();
        let failure = self.attempt_batch(batch, draining, &mut loan, outcomes).await?;
        let share = started.elapsed() / u32::try_from(outcomes.len().max(1)).unwrap_or(u32::MAX);
        if let Some((error, state)) = failure {
            if loan.is_aborted() {
                return Err(error.into());
            }
            let (index, state) = (outcomes.len() - 1, loan.verify(state).await);
            let result = after_handler(&error, state, self.settings.handle_limit);
            let handlers = outcomes.iter().filter(|outcome| **outcome == Outcome::Process).count();
            let failed = &mut batch[index];
            failed.batchable = false;
            if failure_counts(handlers, state, &result) {
                if matches!(result, StepResult::Conflict(_)) {
                    self.take_turns();
                }
                // The step is performed in the message's own turn. It would otherwise overtake the earlier messages of
                // its aggregate, which were rolled back with it.
                failed.job.duration = share;
                self.decider.decide(&mut failed.job, &result);
            } else {
                tracing::warn!(
                    "a handler failed in a batch, so its message is handled singly: {}",
                    describe(&error)
                );
            }
            outcomes.clear();
        }
        for (delivery, outcome) in batch.iter_mut().zip(outcomes) {
            delivery.job.duration = share;
            self.decider.decide(&mut delivery.job, &StepResult::Settled(*outcome));
        }
        Ok(())
    }

    /// Claims, handles and commits, and adds an outcome for each message that it reaches. Returns the failure of the
    /// last one's handler, if any. An error cannot be attributed to one message.
    async fn attempt_batch(
        &self,
        batch: &mut [Delivery],
        draining: &AtomicBool,
        loan: &mut Loan<'_>,
        outcomes: &mut Vec<Outcome>,
    ) -> Result<Option<(HandleError, State)>, BoxError> {
        let take_turn = Instant::now() < *self.turns_until.lock().unwrap_or_else(PoisonError::into_inner);
        let claim = self.claims.for_delivery(&batch[0].job.event);
        let (mut transaction, claimed) = self.claims.begin(loan, &claim, take_turn).await?;
        let Some(first) = claimed.outcome() else {
            transaction.abort().await;
            batch[0].batchable = false;
            if claimed == Claimed::Defer {
                self.decider.decide(&mut batch[0].job, &StepResult::Behind);
            }
            return Ok(None);
        };
        let events: Vec<_> = batch.iter().map(|delivery| &*delivery.job.event).collect();
        let others = match self.claims.claim_others(&mut transaction, &events[1..]).await {
            Ok(others) => others,
            Err(error) => {
                // Any of the messages may have an id that the database cannot store, so all count as reached.
                outcomes.resize(batch.len(), Outcome::Process);
                return Err(transaction.fail(error).await);
            }
        };
        for (event, outcome) in events.into_iter().zip([first].into_iter().chain(others)) {
            outcomes.push(outcome);
            if outcome != Outcome::Process {
                continue;
            }
            if draining.load(Ordering::Relaxed) {
                transaction.abort().await;
                outcomes.clear();
                return Ok(None);
            }
            match self.attempts.call_handler(event, &mut transaction).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => return Ok(Some((error, self.roll_back_in_time(transaction).await?))),
                Err(too_slow) => return Ok(Some((HandleError::transient(too_slow), State::TimedOut))),
            }
            // The check has to wait for any statement that the handler has left running.
            if let Err(error) = timeout(self.claims.claim_wait(), transaction.execute(CHECK)).await? {
                return self.after_check(transaction, error).await.map(Some);
            }
        }
        transaction.commit_guarded().await.map(|()| None).map_err(|(error, _)| error)
    }

    /// Rolls back because the check after a handler has failed. Returns that handler's failure if it is the cause.
    async fn after_check(
        &self,
        transaction: Transaction<'_>,
        error: BoxError,
    ) -> Result<(HandleError, State), BoxError> {
        let state = match sqlstate(&*error) {
            // The transaction has failed, or the cursor is missing.
            "25P02" | "34000" => self.roll_back_in_time(transaction).await?,
            _ if is_disconnect(&*error) => State::Lost,
            _ => return Err(transaction.fail(error).await),
        };
        Ok((HandleError::transient(error), state))
    }

    async fn roll_back_in_time(&self, transaction: Transaction<'_>) -> Result<State, BoxError> {
        Ok(timeout(self.attempts.rollback_limit(), transaction.roll_back_guarded()).await?)
    }

    fn take_turns(&self) {
        *self.turns_until.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now() + TURNS;
    }
}

/// Whether the failure of the last of so many handlers is its message's result. Otherwise an earlier handler may have
/// caused it. A handler that has ended the transaction must not run again, and a conflict costs no attempt anyway.
/// Repeating a call that has reached the time limit would hold up the worker for as long again.
fn failure_counts(handlers: usize, state: State, result: &StepResult) -> bool {
    handlers <= 1
        || matches!(state, State::Ended | State::GivenUp)
        || matches!(result, StepResult::Conflict(_) | StepResult::TimedOut(_))
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn failures_count_as_in_the_shared_table() {
        let table: Value = serde_json::from_str(include_str!("../../../tests/commits.json")).unwrap();
        for case in table["batches"].as_array().unwrap() {
            let state = match case["state"].as_str().unwrap() {
                "ended" => State::Ended,
                "lost" => State::Lost,
                _ => State::Open,
            };
            let result = match case["error"].as_str().unwrap() {
                "conflict" => StepResult::Conflict(String::new()),
                "timeout" => StepResult::TimedOut(String::new()),
                "poison" => after_handler(&HandleError::poison("no such order"), state, Duration::MAX),
                _ => after_handler(&HandleError::transient("out of stock"), state, Duration::MAX),
            };
            let handlers = serde_json::from_value(case["handlers"].clone()).unwrap();
            assert_eq!(case["counts"], failure_counts(handlers, state, &result), "{case}");
        }
    }
}
