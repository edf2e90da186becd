//! Makes one attempt at a message: claims it, runs the handler and commits. This needs no broker.

use std::any::Any;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures_util::FutureExt as _;
use tokio::select;
use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard};
use tokio::time::{Instant, timeout};
use tokio_postgres::Transaction;
use tokio_postgres::error::SqlState;
use tracing::{Instrument as _, Span};

use super::Shared;
use super::claim::{Claim, Claimed};
use super::connect::{Connect, Database, describe};
use super::event::Event;
use super::handle::{Handle, HandleError};
use super::job::Job;
use super::outcome::Outcome;
use super::result::StepResult;
use super::transaction::{State, commit, is_conflict, roll_back, sqlstate};
use crate::error::Error;
use crate::inbox::Verdict;

/// The permission to run a handler, either beside others or alone.
pub(super) struct Turn {
    _shared: Option<OwnedRwLockReadGuard<()>>,
    _exclusive: Option<OwnedRwLockWriteGuard<()>>,
}

impl<C: Connect, H: Handle> Shared<C, H> {
    /// Waits until other handlers allow an attempt. Waiting for an exclusive turn keeps them from starting.
    pub(super) async fn turn(&self, exclusive: bool) -> Turn {
        let lock = Arc::clone(&self.turn);
        if exclusive {
            Turn { _shared: None, _exclusive: Some(lock.write_owned().await) }
        } else {
            Turn { _shared: Some(lock.read_owned().await), _exclusive: None }
        }
    }

    /// Makes an attempt as soon as other handlers allow it, and sends heartbeats meanwhile.
    pub(super) async fn in_turn<T>(&self, exclusive: bool, attempt: impl Future<Output = T>) -> T {
        let _turn = self.turn(exclusive).await;
        self.with_heartbeats(attempt).await
    }

    async fn with_heartbeats<T>(&self, attempt: impl Future<Output = T>) -> T {
        select! {
            biased;
            result = attempt => result,
            never = self.send_heartbeats() => match never {},
        }
    }

    /// Makes an attempt at one message. It waits for a turn unless it is given one, and leaves that in `turn`. A
    /// connection that can be reused is left in `idle`.
    pub(super) async fn attempt(
        &self,
        job: &mut Job,
        idle: &mut Option<Database>,
        turn: &mut Option<Turn>,
    ) -> StepResult {
        if let Some(defect) = self.defect(job) {
            return defect;
        }
        let mut database = match self.take_database(idle).await {
            Ok(database) => database,
            Err(error) => return StepResult::Outage(describe(&*error)),
        };
        if turn.is_none() {
            *turn = Some(self.turn(job.history.alone).await);
        }
        let (started, limit) = (Instant::now(), self.settings.handle_limit);
        let attempt = async {
            match &job.taken {
                Some(taken) => {
                    self.transact(&job.event, &Claim::for_retry(taken, &job.event.body), &mut database).await
                }
                None => self.attempt_delivery(job, &mut database).await,
            }
        };
        let result = self.with_heartbeats(Box::pin(timeout(limit, attempt))).await;
        job.duration = started.elapsed();
        let Ok(result) = result else {
            // Dropping the connection aborts its transaction.
            return StepResult::TimedOut(format!("it was not handled within {limit:?}"));
        };
        if !matches!(result, StepResult::Lost(_) | StepResult::Outage(_)) {
            *idle = Some(database);
        }
        result
    }

    /// Finds what keeps a message from being claimed at all.
    fn defect(&self, job: &Job) -> Option<StepResult> {
        if let Some(which) = job.event.not_utf8() {
            Some(StepResult::BadProperty(format!("not UTF-8, in hexadecimal digits: {which}")))
        } else if self.settings.check_sequence && job.event.has_invalid_sequence() {
            Some(StepResult::Invalid("its aggregate_seq is not a whole number of 64 bits".to_owned()))
        } else {
            job.taken.as_ref()?.defect.clone().map(StepResult::Invalid)
        }
    }

    /// Makes an attempt at a message from the broker. For a redelivery, the attempt counts even if the process dies.
    async fn attempt_delivery(&self, job: &Job, database: &mut Database) -> StepResult {
        let claim = self.claim_for(&job.event);
        if job.event.redelivered {
            // Deferred messages are retried beside the only worker.
            let alone = job.history.alone || (self.settings.workers == 1 && !claim.in_order);
            match self.note_start(database, &claim, alone).await {
                // The claim reports an unusable id.
                Ok(None) | Err(Error::Argument(_)) => {}
                Ok(Some(refusal)) => return refusal,
                Err(error) => return StepResult::Outage(describe(&error)),
            }
        }
        let result = self.transact(&job.event, &claim, database).await;
        match result {
            // Deferring the message removes the note.
            StepResult::Early | StepResult::Invalid(_) if claim.in_order => return result,
            StepResult::Settled(Outcome::Stale) | StepResult::Early | StepResult::Invalid(_) => {
                if let Err(error) = self.cancel_note(database, claim.id).await {
                    return StepResult::Outage(describe(&error));
                }
            }
            // The row of a completed id has no note.
            StepResult::Settled(_) | StepResult::Mismatch => {
                self.liveness.noted().remove(claim.id);
            }
            _ => {}
        }
        result
    }

    /// Claims, handles and commits, or rolls back.
    async fn transact(&self, event: &Event, claim: &Claim<'_>, database: &mut Database) -> StepResult {
        let transaction = match database.begin_claim(&self.inbox, claim, false).await {
            Ok((_, Claimed::Defer)) => return StepResult::Behind,
            Ok((transaction, Claimed::Verdict(Verdict::Process))) => transaction,
            Ok((_, Claimed::Verdict(Verdict::Duplicate))) => {
                return StepResult::Settled(Outcome::Duplicate);
            }
            Ok((_, Claimed::Verdict(Verdict::Stale))) => return StepResult::Settled(Outcome::Stale),
            Ok((_, Claimed::Verdict(Verdict::Early))) => return StepResult::Early,
            Ok((_, Claimed::Verdict(Verdict::Mismatch))) => return StepResult::Mismatch,
            Err(error @ (Error::Argument(_) | Error::TwoPhase(_))) => {
                return StepResult::Invalid(describe(&error));
            }
            Err(error) if is_conflict(&error) => return StepResult::Conflict(describe(&error)),
            Err(error) => return StepResult::Outage(describe(&error)),
        };
        let (error, state) = match self.call_handler(event, &transaction).await {
            Ok(()) => match commit(transaction).await {
                Ok(()) => return StepResult::Settled(Outcome::Process),
                // After a connection error the outcome is unknown, and the next claim reveals it.
                Err((error, state)) => (HandleError::from(error), state),
            },
            Err(error) => (error, roll_back(transaction).await),
        };
        after_handler(&error, state)
    }

    /// Runs the handler in its span. A panic fails only this message.
    pub(super) async fn call_handler(
        &self,
        event: &Event,
        transaction: &Transaction<'_>,
    ) -> Result<(), HandleError> {
        let (mut span, started) = (Span::none(), Instant::now());
        let call = async {
            span = self.handler.span(event);
            if !span.is_disabled() {
                let queue = &self.settings.queue;
                span.record("otel.name", format!("process {queue}"));
                span.record("messaging.destination.name", queue);
                span.record("messaging.consumer.group.name", self.inbox.consumer());
            }
            async { self.handler.handle(event, transaction).await }.instrument(span.clone()).await
        };
        let result = AssertUnwindSafe(call).catch_unwind().await;
        self.metrics.handler_took(started.elapsed());
        let result = result.unwrap_or_else(|panic| Err(HandleError::transient(Panic::of(&*panic))));
        result.inspect_err(|error| trace_failure(&span, event, error))
    }
}

/// Classifies a handler's failure, given the state in which it left the transaction.
pub(super) fn after_handler(failure: &HandleError, state: State) -> StepResult {
    let (HandleError::Transient(source) | HandleError::Poison(source)) = failure;
    let error = describe(&**source);
    let is_unique_violation = sqlstate(failure) == SqlState::UNIQUE_VIOLATION.code();
    match (state, failure) {
        // Another attempt could repeat what the handler wrote outside the transaction.
        (State::Ended, _) => {
            let ended = "the handler committed or rolled back, and may have written outside the transaction";
            StepResult::Poison { error: format!("{ended}: {error}"), is_unique_violation }
        }
        (State::Lost, _) => StepResult::Lost(error),
        (State::Open, HandleError::Poison(_)) => StepResult::Poison { error, is_unique_violation },
        (State::Open, _) if is_conflict(failure) => StepResult::Conflict(error),
        (State::Open, _) => StepResult::Failed { error, is_unique_violation },
    }
}

#[derive(Debug, thiserror::Error)]
#[error("the handler panicked: {0}")]
struct Panic(String);

impl Panic {
    fn of(payload: &(dyn Any + Send)) -> Self {
        let text = payload.downcast_ref().copied().or_else(|| payload.downcast_ref().map(String::as_str));
        Self(text.unwrap_or("no message").to_owned())
    }
}

/// Marks the handler's span as failed, and logs the error in it. `Debug` shows a backtrace if the error has one.
fn trace_failure(span: &Span, event: &Event, failure: &HandleError) {
    let (HandleError::Transient(error) | HandleError::Poison(error)) = failure;
    let error: &(dyn std::error::Error + 'static) = &**error;
    let kind = match (failure, sqlstate(error)) {
        (HandleError::Poison(_), _) => "poison",
        _ if error.is::<Panic>() => "panic",
        (_, "") => "transient",
        (_, code) => code,
    };
    span.record("error.type", kind).record("otel.status_code", "ERROR");
    let (message_id, aggregate) = (&event.message_id, event.aggregate());
    if is_conflict(error) {
        tracing::debug!(parent: span, message_id, aggregate, error, "the handler had a conflict");
    } else {
        tracing::warn!(parent: span, message_id, aggregate, error, details = ?error, "the handler failed");
    }
}
