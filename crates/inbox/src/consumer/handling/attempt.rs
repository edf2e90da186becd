//! Makes one attempt at a message: claims it, runs the handler and commits. This needs no broker.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};
use tokio_postgres::error::SqlState;
use tracing::{Instrument as _, Span};

use super::claim::{Claim, Claimed, Claims};
use super::gate::{Gate, Turn};
use super::job::Job;
use super::liveness::Liveness;
use super::result::StepResult;
use crate::consumer::Settings;
use crate::consumer::deadlines::connections::{Connections, LOCK_WAIT};
use crate::consumer::deadlines::loan::Loan;
use crate::consumer::deadlines::transaction::{State, Transaction};
use crate::consumer::errors::{
    BoxError, MAX_SOURCES, Panic, Summary, TooSlow, Unanswered, chain, describe, is_bad_argument,
    is_conflict, is_idle_timeout, is_invalid, is_timeout, sqlstate,
};
use crate::consumer::event::Event;
use crate::consumer::handle_error::HandleError;
use crate::consumer::outcome::Outcome;
use crate::consumer::telemetry::counters::ConsumerMetrics;
use crate::inbox::{Inbox, Verdict};

/// Each crash costs all prefetched messages a delivery, and RabbitMQ 4 by default drops a message after 20. From this
/// count on, a message is stored before any handler runs for it.
const WORN_DELIVERIES: i64 = 10;

/// How a transaction has ended. Judging an error can need its connection again.
enum Ended {
    Unclaimed(BoxError),
    Failed(HandleError, State),
    With(StepResult),
}

/// Makes the attempts at deliveries and at deferred messages.
pub(crate) struct Attempts {
    settings: Arc<Settings>,
    inbox: Inbox,
    connections: Arc<Connections>,
    claims: Arc<Claims>,
    liveness: Arc<Liveness>,
    gate: Gate,
    metrics: Arc<ConsumerMetrics>,
}

impl Attempts {
    pub(crate) fn new(
        settings: &Arc<Settings>,
        inbox: &Inbox,
        connections: &Arc<Connections>,
        claims: &Arc<Claims>,
        liveness: &Arc<Liveness>,
        gate: &Gate,
        metrics: &Arc<ConsumerMetrics>,
    ) -> Self {
        Self {
            settings: Arc::clone(settings),
            inbox: inbox.clone(),
            connections: Arc::clone(connections),
            claims: Arc::clone(claims),
            liveness: Arc::clone(liveness),
            gate: gate.clone(),
            metrics: Arc::clone(metrics),
        }
    }

    /// Makes an attempt at one message. It waits for a turn unless it is given one, and leaves that in `turn`.
    pub(crate) async fn attempt(&self, job: &mut Job, turn: &mut Option<Turn>) -> StepResult {
        if let Some(defect) = self.defect(job) {
            return defect;
        }
        if job.taken.is_none() && job.event.redelivered && job.event.delivery_count() >= WORN_DELIVERIES {
            return StepResult::Worn;
        }
        // The turn comes first, because its holder may need the last connection of a pool.
        if turn.is_none() {
            *turn = Some(self.gate.turn(job.history.alone).await);
        }
        let mut loan = match self.connections.borrow().await {
            Ok(loan) => loan,
            Err(error) => return StepResult::unavailable(&error),
        };
        let started = Instant::now();
        let result = match &job.taken {
            Some(taken) => {
                Box::pin(self.transact(job, &Claim::for_retry(taken, &job.event.body), &mut loan)).await
            }
            None => Box::pin(self.attempt_delivery(job, &mut loan)).await,
        };
        job.duration = started.elapsed();
        result
    }

    /// Finds what keeps a message from being claimed at all.
    fn defect(&self, job: &Job) -> Option<StepResult> {
        if let Some(which) = job.event.not_utf8() {
            Some(StepResult::BadProperty(postrider_amqp::describe_alteration(&which)))
        } else if self.settings.check_sequence && job.event.has_invalid_sequence() {
            Some(StepResult::Invalid("its aggregate_seq is not a whole number of 64 bits".to_owned()))
        } else {
            job.taken.as_ref()?.defect.clone().map(StepResult::Invalid)
        }
    }

    /// Makes an attempt at a message from the broker. For a redelivery, the attempt counts even if the process dies.
    async fn attempt_delivery(&self, job: &Job, loan: &mut Loan<'_>) -> StepResult {
        let claim = self.claims.for_delivery(&job.event);
        if job.event.redelivered {
            match self.liveness.note_start(loan, &claim, job.history.alone).await {
                // The claim reports an unusable id.
                Err(error) if is_bad_argument(&*error) => {}
                Ok(None) => {}
                Ok(Some(refusal)) => return refusal,
                Err(error) => return self.before_handler(&error, loan).await,
            }
        }
        let result = self.transact(job, &claim, loan).await;
        match result {
            // Deferring the message removes the note.
            StepResult::Early | StepResult::Invalid(_) => return result,
            StepResult::Settled(Outcome::Stale) | StepResult::Contended => {
                if let Err(error) = self.liveness.cancel_note(loan, claim.id).await {
                    return StepResult::unavailable(&error);
                }
            }
            // The row of a completed id has no note.
            StepResult::Settled(_) | StepResult::Mismatch => self.liveness.forget(claim.id),
            _ => {}
        }
        result
    }

    /// Claims, handles and commits, or rolls back. If it leaves a transaction open, the end of the loan closes the
    /// connection.
    async fn transact(&self, job: &Job, claim: &Claim<'_>, loan: &mut Loan<'_>) -> StepResult {
        match self.claim_and_handle(job, claim, loan).await {
            Ended::Unclaimed(error) if is_invalid(&*error) => StepResult::Invalid(describe(&*error)),
            Ended::Unclaimed(error) => self.before_handler(&error, loan).await,
            Ended::With(result) => result,
            // After a commit the outcome is unknown, and the next claim reveals it.
            Ended::Failed(..) if loan.is_aborted() => {
                StepResult::Outage(Unanswered(self.connections.waits.deadline).to_string())
            }
            Ended::Failed(error, state) => {
                after_handler(&error, loan.verify(state).await, self.settings.handle_limit)
            }
        }
    }

    async fn claim_and_handle(&self, job: &Job, claim: &Claim<'_>, loan: &mut Loan<'_>) -> Ended {
        let (mut transaction, claimed) = match self.claims.begin(loan, claim, false).await {
            Ok(begun) => begun,
            Err(error) => return Ended::Unclaimed(error),
        };
        if let Some(result) = without_handler(claimed) {
            transaction.abort().await;
            return Ended::With(result);
        }
        match self.call_handler(&job.event, &mut transaction).await {
            Ok(Ok(())) => match transaction.commit_guarded().await {
                Ok(()) => Ended::With(StepResult::Settled(Outcome::Process)),
                Err((error, state)) => Ended::Failed(HandleError::Transient(error), state),
            },
            Ok(Err(error)) => {
                let limit = self.rollback_limit();
                match timeout(limit, transaction.roll_back_guarded()).await {
                    Ok(state) => Ended::Failed(error, state),
                    Err(_) => Ended::With(after_slow_rollback(&job.event, &error, limit)),
                }
            }
            Err(too_slow) => Ended::With(StepResult::TimedOut(too_slow.to_string())),
        }
    }

    /// How long the rollback after a handler may take. It has to wait for any statement that the handler has left
    /// running. That is no outage, so this limit comes before the deadline.
    pub(crate) fn rollback_limit(&self) -> Duration {
        self.settings.handle_limit.min(self.connections.waits.deadline)
    }

    /// Classifies the error of a claim, or of the note that precedes it.
    async fn before_handler(&self, error: &BoxError, loan: &mut Loan<'_>) -> StepResult {
        if is_conflict(&**error) {
            StepResult::Conflict(describe(&**error))
        } else if !is_timeout(&**error) {
            StepResult::unavailable(error)
        } else if self.claims.try_claim(loan, LOCK_WAIT).await.is_ok() {
            StepResult::Contended
        } else {
            // Other messages cannot be claimed either. The inbox may be locked, for example.
            StepResult::Outage(format!("the database has not answered the claim: {}", describe(&**error)))
        }
    }

    /// Runs the handler in its span. A panic fails only this message. After the outer error, the caller must
    /// drop the transaction, which closes the connection.
    pub(crate) async fn call_handler(
        &self,
        event: &Event,
        transaction: &mut Transaction<'_>,
    ) -> Result<Result<(), HandleError>, TooSlow> {
        let (mut span, started) = (Span::none(), Instant::now());
        let call = async {
            span = self.connections.driver.span(event);
            if !span.is_disabled() {
                let queue = &self.settings.queue;
                span.record("otel.name", format!("process {queue}"));
                span.record("messaging.destination.name", queue);
                span.record("messaging.consumer.group.name", self.inbox.consumer());
            }
            transaction.handle(event).instrument(span.clone()).await
        };
        let limit = self.settings.handle_limit;
        let result = timeout(limit, Panic::catch("the handler", call)).await;
        let duration = started.elapsed();
        clean_up(|| self.metrics.handler_took(duration));
        // The timer cannot interrupt a handler that blocks its thread.
        let result = result.ok().filter(|_| duration <= limit).ok_or(TooSlow(limit));
        let result = result.map(|handled| handled.unwrap_or_else(|panic| Err(HandleError::transient(panic))));
        let result = result.map(|handled| handled.map_err(|failure| summarize(&span, event, failure)));
        clean_up(|| drop(span));
        result
    }
}

/// Runs a step that follows a handler and calls the application's code, such as its subscriber or its recorder. A panic
/// must neither replace the handler's error nor skip the rollback. The panic hook has already reported it.
fn clean_up(step: impl FnOnce()) {
    drop(catch_unwind(AssertUnwindSafe(step)));
}

/// Classifies a handler's failure if the rollback has exceeded the time limit. Closing the connection then rolls back.
fn after_slow_rollback(event: &Event, failure: &HandleError, limit: Duration) -> StepResult {
    clean_up(|| {
        tracing::warn!(
            message_id = event.message_id,
            aggregate = event.aggregate(),
            "the rollback did not finish within {limit:?}, so the connection is closed: the handler may have left a \
             statement running"
        );
    });
    match failure {
        HandleError::Poison(_) => after_handler(failure, State::Open, limit),
        HandleError::Transient(error) => StepResult::TimedOut(describe(&**error)),
    }
}

/// Returns the result of a claim after which the handler does not run.
fn without_handler(claimed: Claimed) -> Option<StepResult> {
    match claimed {
        Claimed::Defer => Some(StepResult::Behind),
        Claimed::Verdict(Verdict::Process) => None,
        Claimed::Verdict(Verdict::Duplicate) => Some(StepResult::Settled(Outcome::Duplicate)),
        Claimed::Verdict(Verdict::Stale) => Some(StepResult::Settled(Outcome::Stale)),
        Claimed::Verdict(Verdict::Early) => Some(StepResult::Early),
        Claimed::Verdict(Verdict::Mismatch) => Some(StepResult::Mismatch),
    }
}

/// Classifies a handler's failure, given the state in which it left the transaction. `limit` is `handle_limit`.
pub(crate) fn after_handler(failure: &HandleError, state: State, limit: Duration) -> StepResult {
    let (HandleError::Transient(source) | HandleError::Poison(source)) = failure;
    let error = describe(&**source);
    let is_unique_violation = sqlstate(failure) == SqlState::UNIQUE_VIOLATION.code();
    match (state, failure) {
        (State::TimedOut, _) => StepResult::TimedOut(error),
        (State::Lost, _) if is_idle_timeout(failure) => StepResult::TimedOut(TooSlow(limit).to_string()),
        // Another attempt could repeat what the handler wrote outside the transaction.
        (State::Ended | State::GivenUp, _) => {
            let ended = "the handler committed or rolled back, and may have written outside the transaction";
            StepResult::Poison { error: format!("{ended}: {error}"), is_unique_violation }
        }
        (State::Lost, _) => StepResult::Lost(error),
        (State::Open, HandleError::Poison(_)) => StepResult::Poison { error, is_unique_violation },
        (State::Open, _) if is_conflict(failure) => StepResult::Conflict(error),
        (State::Open, _) => StepResult::Failed { error, is_unique_violation },
    }
}

/// Logs a handler's error and replaces it with a summary. Its methods are the application's code, and can panic too.
fn summarize(span: &Span, event: &Event, failure: HandleError) -> HandleError {
    let wrap =
        if matches!(failure, HandleError::Poison(_)) { HandleError::Poison } else { HandleError::Transient };
    let summary = catch_unwind(AssertUnwindSafe(move || {
        let (HandleError::Transient(error) | HandleError::Poison(error)) = &failure;
        let summary = wrap(Summary::of(&**error).into());
        // A subscriber would follow a cycle of sources for ever.
        let is_finite = chain(&**error).count() < MAX_SOURCES;
        // A driver's error can contain the failing row.
        let is_printable = is_finite && sqlstate(&**error).is_empty();
        clean_up(|| trace_failure(span, event, if is_printable { &failure } else { &summary }));
        summary
    }));
    summary.unwrap_or_else(|payload| wrap(Panic::of("the handler's error", &*payload).into()))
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
