//! One retry of a deferred message, from `inbox_take` to `inbox_settle`.

use std::sync::Arc;
use std::time::Duration;

use lapin::BasicProperties;
use tokio::select;
use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::{Deferral, properties};
use crate::consumer::attempt::Turn;
use crate::consumer::attempt_result::AttemptResult;
use crate::consumer::claim::Claim;
use crate::consumer::connect::{BoxError, Connect, Database};
use crate::consumer::event::Event;
use crate::consumer::handle::Handle;
use crate::consumer::liveness::CANCEL_LIMIT;
use crate::consumer::outcome::Outcome;
use crate::consumer::parking::{Parking, Reason};
use crate::consumer::retry::{Conflicts, Retry};
use crate::consumer::status::{NotReady, Problem};
use crate::consumer::{REQUEST_TIMEOUT, Shared};
use crate::error::Error;
use crate::inbox::Parameters;

/// The pauses while the database is unavailable. They stay below the ten seconds after which `inbox_take` offers a
/// message again.
pub(super) const OUTAGE: Retry =
    Retry { first: Duration::from_secs(1), max: Duration::from_secs(4), jitter: 0.2 };

const SETTLE: &str = "select postrider.inbox_settle($1, $2, make_interval(secs => $3), $4, $5)";

/// A message as `inbox_take` has returned it.
struct Taken {
    number: i64,
    attempt: i64,
    source: String,
    message_id: String,
    aggregate: Option<String>,
    seq: Option<i64>,
    event: Event,
    /// Why the handler must not be called, if that is so.
    defect: Option<String>,
}

pub(super) struct Job<C, H> {
    shared: Arc<Shared<C, H>>,
    taken: Taken,
    /// Whether the message was taken to run alone, so that a crash is blamed on it.
    alone: bool,
    turn: Option<Turn>,
    idle: Option<Database>,
    /// How long the last attempt took.
    duration: Duration,
}

impl<C: Connect, H: Handle> Job<C, H> {
    pub(super) fn new(
        shared: Arc<Shared<C, H>>,
        row: &Row,
        alone: bool,
        turn: Turn,
        idle: Option<Database>,
    ) -> Result<Self, tokio_postgres::Error> {
        let message_id: String = row.try_get("message_id")?;
        let (mut event, defect) = match properties::decode(row.try_get("properties")?) {
            Ok(event) => {
                let defect = defect(&event, shared.settings.check_sequence);
                (event, defect)
            }
            Err(error) => {
                let empty = Event::new("", "", false, BasicProperties::default(), Vec::new());
                let defect = format!("its stored properties cannot be read: {error}");
                (Event { message_id: message_id.clone(), ..empty }, Some(defect))
            }
        };
        event.body = row.try_get("body")?;
        let taken = Taken {
            number: row.try_get("number")?,
            attempt: row.try_get("attempt")?,
            source: row.try_get("source")?,
            message_id,
            aggregate: row.try_get("aggregate")?,
            seq: row.try_get("seq")?,
            event,
            defect,
        };
        Ok(Self { shared, taken, alone, turn: Some(turn), idle, duration: Duration::ZERO })
    }

    /// Handles and settles the message. Returns the connection if it can be reused.
    pub(super) async fn run(mut self) -> Option<Database> {
        let shared = Arc::clone(&self.shared);
        let _in_progress = shared.metrics.start_retry();
        // Cancelling the attempt drops its connection, which rolls it back.
        let result = select! {
            result = Box::pin(self.handle()) => result,
            () = shared.stopped_for(shared.settings.drain_limit) => None,
        };
        let deferral = result.as_ref().and_then(Deferral::after).unwrap_or_default();
        let settled = select! {
            outcome = Box::pin(self.settle(&deferral)) => outcome,
            () = shared.stopped_for(CANCEL_LIMIT) => None,
        };
        let event = &self.taken.event;
        let outcome = match result {
            Some(AttemptResult::Settled(outcome)) => Some(outcome),
            Some(AttemptResult::Stale) => Some(Outcome::Stale),
            Some(_) => settled,
            None => None,
        };
        if let Some(outcome) = outcome {
            shared.report_deferral(event, &deferral, outcome, self.duration);
        } else if settled.is_none() {
            let (message_id, aggregate) = (&event.message_id, event.aggregate());
            tracing::warn!(message_id, aggregate, "an interrupted retry may count as a crash");
        }
        self.idle
    }

    /// Makes attempts until one counts. Returns `None` if the consumer is asked to stop before that.
    async fn handle(&mut self) -> Option<AttemptResult> {
        if let Some(defect) = &self.taken.defect {
            return Some(AttemptResult::Permanent(Reason::Poison, defect.clone()));
        }
        let (mut conflicts, mut outages, mut lost) = (Conflicts::default(), 0_u32, false);
        while !self.shared.is_stopping() {
            let was_lost = std::mem::take(&mut lost);
            let pause = match self.attempt(self.alone || conflicts.must_run_alone()).await {
                AttemptResult::Lost(error) if was_lost => return Some(AttemptResult::Failed(error)),
                AttemptResult::Lost(_) => {
                    lost = true;
                    self.shared.settings.retry.delay(1).min(OUTAGE.max)
                }
                AttemptResult::Outage(error) => {
                    self.shared.health.set_retries(Some(&Problem::new(NotReady::Database, error)));
                    outages = outages.saturating_add(1);
                    OUTAGE.delay(outages)
                }
                AttemptResult::Conflict(error) => match conflicts.count() {
                    Some(pause) => pause,
                    None => return Some(AttemptResult::Failed(error)),
                },
                result => return Some(result),
            };
            self.pause(pause).await;
        }
        None
    }

    async fn attempt(&mut self, exclusive: bool) -> AttemptResult {
        let (shared, taken) = (&self.shared, &self.taken);
        let mut database = match shared.take_database(&mut self.idle).await {
            Ok(database) => database,
            Err(error) => return AttemptResult::Outage(Problem::database(&*error).detail),
        };
        if self.turn.is_none() {
            self.turn = Some(shared.turn(exclusive).await);
        }
        let claim = Claim {
            id: &taken.message_id,
            source: &taken.source,
            body: &taken.event.body,
            aggregate: taken.aggregate.clone(),
            seq: taken.seq,
            in_order: true,
            taken: Some(taken.number),
        };
        let started = Instant::now();
        let attempt =
            timeout(shared.settings.handle_limit, shared.attempt(&taken.event, &claim, &mut database));
        let result = shared.with_heartbeats(attempt).await;
        self.duration = started.elapsed();
        let Ok(result) = result else { return shared.too_slow() };
        if !matches!(result, AttemptResult::Lost(_) | AttemptResult::Outage(_)) {
            self.idle = Some(database);
        }
        result
    }

    /// Ends the attempt, and keeps trying through an outage. Returns `None` if a shutdown prevents that.
    async fn settle(&mut self, deferral: &Deferral) -> Option<Outcome> {
        // Until it is settled, a message that runs alone would be blamed for the crash of another handler.
        if !self.alone {
            self.turn = None;
        }
        let mut outages = 0_u32;
        loop {
            let settled = self.call_settle(deferral).await.map_err(|error| Problem::database(&*error));
            self.shared.health.set_retries(settled.as_ref().err());
            if settled.is_ok() || self.shared.is_stopping() {
                self.turn = None;
                return settled.ok();
            }
            outages = outages.saturating_add(1);
            self.pause(OUTAGE.delay(outages)).await;
        }
    }

    async fn call_settle(&mut self, deferral: &Deferral) -> Result<Outcome, BoxError> {
        let mut database = self.shared.take_database(&mut self.idle).await?;
        let [error, ascii] = deferral.texts();
        let mut text = &error;
        let row = loop {
            let parameters: &Parameters<'_> = &[
                (&self.taken.number, Type::INT8),
                (&self.taken.attempt, Type::INT8),
                (&self.shared.retry_seconds(), Type::FLOAT8),
                (&deferral.reason(), Type::TEXT),
                (text, Type::TEXT),
            ];
            let settled = timeout(REQUEST_TIMEOUT, database.call(SETTLE, parameters)).await?;
            match settled.map_err(Error::from) {
                Err(Error::Argument(_)) if *text != ascii => text = &ascii,
                settled => break settled?,
            }
        };
        self.idle = Some(database);
        Ok(deferral.outcome(row.try_get(0)?)?)
    }

    /// Lets other handlers run for some time. A shutdown ends the pause.
    async fn pause(&mut self, pause: Duration) {
        self.turn = None;
        select! {
            () = sleep(pause) => {}
            () = self.shared.stop_requested() => {}
        }
    }
}

/// Finds what has kept the message from its handler when it was delivered, and still does.
fn defect(event: &Event, check_sequence: bool) -> Option<String> {
    if let Some(which) = event.not_utf8() {
        return Some(Parking::bad_property(&which).error);
    }
    let is_below_one = event.aggregate().is_some() && event.aggregate_seq.is_some_and(|seq| seq < 1);
    (check_sequence && (event.has_invalid_sequence() || is_below_one))
        .then(|| "its aggregate_seq is not a positive whole number of 64 bits".to_owned())
}
