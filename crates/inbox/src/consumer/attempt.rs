//! Makes one attempt at a message: claims it, runs the handler and commits. This needs no broker.

use std::panic::AssertUnwindSafe;

use futures_util::FutureExt as _;
use tokio::select;
use tokio::time::Instant;
use tokio_postgres::Transaction;
use tokio_postgres::error::SqlState;
use tracing::Instrument as _;

use super::Shared;
use super::connect::{Connect, Database, describe};
use super::event::Event;
use super::handle::{Handle, HandleError};
use super::liveness::Start;
use super::outcome::Outcome;
use super::parking::Reason;
use super::transaction::{State, commit, is_conflict, roll_back};
use super::worker::AttemptResult;
use crate::error::Error;
use crate::inbox::Verdict;

impl<C: Connect, H: Handle> Shared<C, H> {
    /// Makes an attempt as soon as other handlers allow it, and sends heartbeats meanwhile.
    pub(super) async fn in_turn<T>(&self, exclusive: bool, attempt: impl Future<Output = T>) -> T {
        let _turn = if exclusive {
            (None, Some(self.turn.write().await))
        } else {
            (Some(self.turn.read().await), None)
        };
        select! {
            biased;
            result = attempt => result,
            never = self.send_heartbeats() => match never {},
        }
    }

    /// Claims, handles and commits, or rolls back.
    pub(super) async fn attempt(&self, event: &Event, database: &mut Database, alone: bool) -> AttemptResult {
        let metrics = &self.metrics;
        if self.settings.check_sequence && event.has_invalid_sequence() {
            let error = "its aggregate_seq is not a whole number of 64 bits".to_owned();
            return AttemptResult::Permanent(Reason::Poison, error);
        }
        if event.redelivered {
            match self.note_start(database, &event.message_id, alone).await {
                // The claim reports an unusable id.
                Ok(Start::Now) | Err(Error::Argument(_)) => {}
                Ok(Start::Alone) => return AttemptResult::Alone,
                Ok(Start::Exhausted(parking)) => return AttemptResult::Exhausted(parking),
                Err(error) => return AttemptResult::Outage(describe(&error)),
            }
        }
        let aggregate = self.sequenced_aggregate(event);
        let message = event.message(aggregate.as_deref().zip(event.aggregate_seq));
        let transaction = match database.begin_claim(&self.inbox, message, false).await {
            Ok((transaction, Verdict::Process)) => transaction,
            Ok((_, Verdict::Duplicate)) => return AttemptResult::Settled(Outcome::Duplicate),
            Ok((_, Verdict::Stale)) => return AttemptResult::Stale,
            Ok((_, Verdict::Early)) => {
                metrics.early.increment();
                return AttemptResult::Early;
            }
            Ok((_, Verdict::Mismatch)) => {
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
        let (handler, started) = (&self.handler, Instant::now());
        let call = async {
            let span = handler.span(event);
            async { handler.handle(event, transaction).await }.instrument(span).await
        };
        let result = AssertUnwindSafe(call).catch_unwind().await;
        self.metrics.handler_took(started.elapsed());
        result.unwrap_or_else(|_| Err(HandleError::transient("the handler panicked")))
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

    /// The event's aggregate, if sequence numbers are checked.
    pub(super) fn sequenced_aggregate(&self, event: &Event) -> Option<String> {
        event.aggregate().filter(|_| self.settings.check_sequence)
    }
}
