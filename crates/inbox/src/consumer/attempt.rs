//! Makes one attempt at a message: claims it, runs the handler and commits. This needs no broker.

use std::any::Any;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures_util::FutureExt as _;
use tokio::select;
use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard};
use tokio::time::Instant;
use tokio_postgres::Transaction;
use tokio_postgres::error::SqlState;
use tracing::{Instrument as _, Span};

use super::Shared;
use super::attempt_result::AttemptResult;
use super::claim::{Claim, Claimed};
use super::connect::{Connect, Database, describe};
use super::event::Event;
use super::handle::{Handle, HandleError};
use super::liveness::Start;
use super::outcome::Outcome;
use super::parking::Reason;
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

    pub(super) async fn with_heartbeats<T>(&self, attempt: impl Future<Output = T>) -> T {
        select! {
            biased;
            result = attempt => result,
            never = self.send_heartbeats() => match never {},
        }
    }

    /// Makes an attempt at a message from the broker. For a redelivery, the attempt counts even if the process dies.
    pub(super) async fn attempt_delivery(
        &self,
        event: &Event,
        database: &mut Database,
        alone: bool,
    ) -> AttemptResult {
        if self.settings.check_sequence && event.has_invalid_sequence() {
            let error = "its aggregate_seq is not a whole number of 64 bits".to_owned();
            return AttemptResult::Permanent(Reason::Poison, error);
        }
        let claim = self.claim_for(event);
        if event.redelivered {
            match self.note_start(database, &claim, alone).await {
                // The claim reports an unusable id.
                Ok(Start::Now) | Err(Error::Argument(_)) => {}
                Ok(Start::Alone) => return AttemptResult::Alone,
                Ok(Start::Defer) => return AttemptResult::Defer,
                Ok(Start::Exhausted(parking)) => return AttemptResult::Exhausted(parking),
                Err(error) => return AttemptResult::Outage(describe(&error)),
            }
        }
        self.attempt(event, &claim, database).await
    }

    /// Claims, handles and commits, or rolls back.
    pub(super) async fn attempt(
        &self,
        event: &Event,
        claim: &Claim<'_>,
        database: &mut Database,
    ) -> AttemptResult {
        let metrics = &self.metrics;
        let transaction = match database.begin_claim(&self.inbox, claim, false).await {
            Ok((_, Claimed::Defer)) => return AttemptResult::Defer,
            Ok((transaction, Claimed::Verdict(Verdict::Process))) => transaction,
            Ok((_, Claimed::Verdict(Verdict::Duplicate))) => {
                return AttemptResult::Settled(Outcome::Duplicate);
            }
            Ok((_, Claimed::Verdict(Verdict::Stale))) => return AttemptResult::Stale,
            Ok((_, Claimed::Verdict(Verdict::Early))) => {
                metrics.early.increment();
                return AttemptResult::Early;
            }
            Ok((_, Claimed::Verdict(Verdict::Mismatch))) => {
                metrics.mismatches.increment();
                let error = "its id was completed with other content".to_owned();
                return AttemptResult::Permanent(Reason::Mismatch, error);
            }
            Err(error @ (Error::Argument(_) | Error::TwoPhase(_))) => {
                return AttemptResult::Permanent(Reason::Poison, describe(&error));
            }
            Err(error) if is_conflict(&error) => return AttemptResult::Conflict(describe(&error)),
            Err(error) => return AttemptResult::Outage(describe(&error)),
        };
        let (error, state) = match self.call_handler(event, &transaction).await {
            Ok(()) => match commit(transaction).await {
                Ok(()) => return AttemptResult::Settled(Outcome::Process),
                // After a connection error the outcome is unknown, and the next claim reveals it.
                Err((error, state)) => (HandleError::from(error), state),
            },
            Err(error) => (error, roll_back(transaction).await),
        };
        self.classify(error, state)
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

    /// The result of an attempt that has exceeded `handle_limit`.
    pub(super) fn too_slow(&self) -> AttemptResult {
        AttemptResult::Failed(format!("it was not handled within {:?}", self.settings.handle_limit))
    }

    /// Decides what a handler's failure means, given the state in which it left the transaction.
    pub(super) fn classify(&self, error: HandleError, state: State) -> AttemptResult {
        match error {
            // Another attempt could repeat what the handler wrote outside the transaction.
            _ if state == State::Ended => {
                let ended =
                    "the handler committed or rolled back, and may have written outside the transaction";
                AttemptResult::Permanent(Reason::Poison, format!("{ended}: {}", describe(&error)))
            }
            _ if state == State::Lost => AttemptResult::Lost(describe(&error)),
            HandleError::Poison(error) => AttemptResult::Permanent(Reason::Poison, describe(&*error)),
            HandleError::Transient(error) if is_conflict(&*error) => {
                AttemptResult::Conflict(describe(&*error))
            }
            HandleError::Transient(error) => {
                let code = error.downcast_ref().and_then(tokio_postgres::Error::code);
                if code == Some(&SqlState::UNIQUE_VIOLATION) {
                    self.metrics.unique_violations.increment();
                }
                AttemptResult::Failed(describe(&*error))
            }
        }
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
