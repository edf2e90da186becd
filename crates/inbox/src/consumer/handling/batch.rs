//! Handles several messages in one transaction.
//!
//! Each message is claimed just before its handler runs, so a batch can commit early: at a shutdown, after
//! `handle_limit`, or before a message that cannot be handled now. After a failure it is rolled back, and the
//! messages that it has reached are handled singly.
//!
//! The step of the message that has failed waits until the earlier messages of its aggregate are done. Those were
//! rolled back with it, and it would overtake them if it were stored first or became the baseline.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::attempt::{Attempts, after_handler};
use super::claim::{Claimed, Claims, check_claims, claim_next};
use super::decider::Decider;
use super::gate::Gate;
use super::result::StepResult;
use super::scheduler::Delivery;
use crate::consumer::Settings;
use crate::consumer::deadlines::connections::Connections;
use crate::consumer::deadlines::loan::Loan;
use crate::consumer::deadlines::transaction::{State, Transaction};
use crate::consumer::errors::{BoxError, describe, is_conflict, is_invalid, sqlstate};
use crate::consumer::handle_error::HandleError;
use crate::consumer::outcome::Outcome;
use crate::inbox::Verdict;

/// For how long batches take turns after one of them had a conflict. Concurrent batches that update the same rows
/// would deadlock again and again.
const TURNS: Duration = Duration::from_secs(30);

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
        batch[0].batchable = false;
        let mut outcomes = Vec::new();
        let Err(error) = self.try_batch(batch, draining, &mut outcomes).await else {
            return BatchEnd::Committed(outcomes.len());
        };
        tracing::warn!("a batch failed, so its messages are handled singly: {}", describe(&*error));
        if is_conflict(&*error) {
            self.take_turns();
        } else if outcomes.is_empty() && !is_invalid(&*error) {
            self.decider.note_outage();
            return BatchEnd::Outage;
        }
        BatchEnd::Committed(0)
    }

    /// On success, leaves the outcomes of the committed messages in `outcomes`.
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
            if !failure_counts(handlers, state, &result) {
                return Err(error.into());
            }
            if matches!(result, StepResult::Conflict(_)) {
                self.take_turns();
            }
            // The step is performed in the message's own turn. It would otherwise overtake the earlier messages of its
            // aggregate, which were rolled back with it.
            batch[index].job.duration = share;
            self.decider.decide(&mut batch[index].job, &result);
            outcomes.clear();
        }
        for (delivery, outcome) in batch.iter_mut().zip(outcomes) {
            delivery.job.duration = share;
            self.decider.decide(&mut delivery.job, &StepResult::Settled(*outcome));
        }
        Ok(())
    }

    /// Claims, handles and commits, and adds an outcome for each claim. Returns the failure of the last claimed
    /// message's handler, if any. An error cannot be attributed to one message.
    async fn attempt_batch(
        &self,
        batch: &mut [Delivery],
        draining: &AtomicBool,
        loan: &mut Loan<'_>,
        outcomes: &mut Vec<Outcome>,
    ) -> Result<Option<(HandleError, State)>, BoxError> {
        let limit = self.settings.handle_limit;
        let started = Instant::now();
        let take_turn = started < *self.turns_until.lock().unwrap_or_else(PoisonError::into_inner);
        let events: Vec<_> = batch.iter().map(|delivery| Arc::clone(&delivery.job.event)).collect();
        let claims: Vec<_> = events.iter().map(|event| self.claims.for_delivery(event)).collect();
        let (mut transaction, mut claimed) = self.claims.begin(loan, &claims[0], take_turn).await?;
        if let Err(error) = timeout(limit, self.claims.declare(&mut transaction, &claims[1..])).await? {
            // Any of the messages may have an id that the database cannot store.
            for delivery in batch {
                delivery.batchable = false;
            }
            return Err(transaction.fail(error).await);
        }
        let mut fetched = 0;
        for (index, delivery) in batch.iter_mut().enumerate() {
            let event = &delivery.job.event;
            if draining.load(Ordering::Relaxed) || (index > 0 && started.elapsed() >= limit) {
                if index == 0 {
                    transaction.abort().await;
                    return Ok(None);
                }
                break;
            }
            if index > 0 {
                delivery.batchable = false;
                fetched += 1;
                claimed = match timeout(self.claims.claim_wait(), claim_next(&mut transaction)).await? {
                    Ok(next) => next,
                    Err(error) => return self.roll_back(transaction, error).await.map(Some),
                };
            }
            let Claimed::Verdict(verdict) = claimed else {
                self.decider.decide(&mut delivery.job, &StepResult::Behind);
                break;
            };
            outcomes.push(match verdict {
                Verdict::Process => Outcome::Process,
                Verdict::Duplicate => Outcome::Duplicate,
                Verdict::Stale => Outcome::Stale,
                Verdict::Early | Verdict::Mismatch => break,
            });
            if verdict != Verdict::Process {
                continue;
            }
            match self.attempts.call_handler(event, &mut transaction).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => return Ok(Some((error, self.roll_back_in_time(transaction).await?))),
                Err(too_slow) => return Ok(Some((HandleError::transient(too_slow), State::TimedOut))),
            }
        }
        if let Err(error) = check_claims(&mut transaction, fetched).await {
            return self.roll_back(transaction, error).await.map(Some);
        }
        match transaction.commit_guarded().await {
            Ok(()) => Ok(None),
            Err((error, state)) if is_guard_error(&*error) && outcomes.last() == Some(&Outcome::Process) => {
                Ok(Some((HandleError::Transient(error), state)))
            }
            Err((error, _)) => Err(error),
        }
    }

    /// Rolls back because a statement after a handler has failed. Returns that handler's failure if it is the cause.
    async fn roll_back(
        &self,
        transaction: Transaction<'_>,
        error: BoxError,
    ) -> Result<(HandleError, State), BoxError> {
        if !is_guard_error(&*error) {
            return Err(transaction.fail(error).await);
        }
        Ok((HandleError::transient(error), self.roll_back_in_time(transaction).await?))
    }

    async fn roll_back_in_time(&self, transaction: Transaction<'_>) -> Result<State, BoxError> {
        Ok(timeout(self.attempts.rollback_limit(), transaction.roll_back_guarded()).await?)
    }

    fn take_turns(&self) {
        *self.turns_until.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now() + TURNS;
    }
}

/// Whether a statement failed because the preceding handler has broken or ended the transaction.
fn is_guard_error(error: &(dyn std::error::Error + 'static)) -> bool {
    matches!(sqlstate(error), "25P02" | "34000")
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
