//! Stores a delivery that was not handled, so that it can be acknowledged.

use std::time::Duration;

use tokio::time::{Instant, timeout};
use tokio_postgres::types::Type;

use super::{Cause, Deferral, properties};
use crate::consumer::attempt_result::Next;
use crate::consumer::connect::{BoxError, Connect, Database, describe};
use crate::consumer::event::Event;
use crate::consumer::outcome::Outcome;
use crate::consumer::parking::Parking;
use crate::consumer::scheduler::Delivery;
use crate::consumer::status::{NotReady, Problem};
use crate::consumer::transaction::{is_conflict, sqlstate};
use crate::consumer::{REQUEST_TIMEOUT, Shared};
use crate::error::Error;
use crate::inbox::Parameters;

/// How often a store is repeated while the deferred messages are at their limit.
pub(in crate::consumer) const WHILE_FULL: Duration = Duration::from_secs(1);

const FULL: &str = "Consuming is paused, because the deferred messages have reached their limit. Find the cause with \
    `postrider inbox list`, or raise the limit in postrider.inbox_limit.";

const DEFER: &str = "select postrider.inbox_defer($1, $2, $3, $4, make_interval(secs => $5), $6, $7, $8,
    aggregate => $9, seq => $10)";

const LOCK_NOT_AVAILABLE: &str = "55P03";

impl<C: Connect, H> Shared<C, H> {
    /// Returns the deferral of a message whose properties are not valid UTF-8, which is never claimed.
    pub(in crate::consumer) fn bad_property_deferral(&self, parking: &Parking) -> Deferral {
        // Storing a poison message makes it the baseline of a new aggregate, which `start_at_one` forbids. Without a
        // cause it is due at once, and its retry stops it.
        let cause = (!self.inbox.start_at_one).then_some(Cause::Poison);
        Deferral { cause, error: Some(parking.error.clone()) }
    }

    /// Stores a message. A connection that can be reused is left in `idle`.
    pub(in crate::consumer) async fn defer(
        &self,
        delivery: &mut Delivery,
        deferral: &Deferral,
        idle: &mut Option<Database>,
    ) -> Result<Next, Problem> {
        let event = &delivery.event;
        match self.store(event, deferral, idle).await {
            Ok(Some(outcome)) => {
                if !matches!(outcome, Outcome::Duplicate | Outcome::Stale) {
                    self.metrics.deferred.increment();
                }
                self.report_deferral(event, deferral, outcome, delivery.duration);
                Ok(Next::Settled)
            }
            Ok(None) => Err(Problem::new(NotReady::Full, FULL)),
            // Another transaction has locked this aggregate, which must not pause the others as an outage would.
            Err(error) if sqlstate(&*error) == LOCK_NOT_AVAILABLE || is_conflict(&*error) => {
                let (message_id, aggregate) = (&event.message_id, event.aggregate());
                tracing::warn!(message_id, aggregate, "cannot defer the message yet: {}", describe(&*error));
                delivery.not_before = Instant::now() + self.settings.retry.delay(1);
                Ok(Next::Retry)
            }
            Err(error) => Err(Problem::database(&*error)),
        }
    }

    /// Returns `None` if the deferred messages are at their limit.
    async fn store(
        &self,
        event: &Event,
        deferral: &Deferral,
        idle: &mut Option<Database>,
    ) -> Result<Option<Outcome>, BoxError> {
        let mut database = self.take_database(idle).await?;
        let state = timeout(REQUEST_TIMEOUT, self.call_defer(&mut database, event, deferral)).await??;
        *idle = Some(database);
        // The function has removed the note of a started attempt.
        self.liveness.noted().remove(&event.message_id);
        Ok(if state == "full" { None } else { Some(deferral.outcome(&state)?) })
    }

    /// Calls `inbox_defer`, and again with less text for as long as the database cannot represent it.
    async fn call_defer(
        &self,
        database: &mut Database,
        event: &Event,
        deferral: &Deferral,
    ) -> Result<String, Error> {
        let (claim, properties) = (self.claim_for(event), properties::encode(event));
        let (id, aggregate) = (event.usable_id(), claim.aggregate.as_deref());
        // The function has a better text for a missing id than the claim's error.
        let [error, ascii] = if claim.id.is_empty() { [None, None] } else { deferral.texts() };
        let mut fallbacks = [(id, aggregate, &ascii), (None, None, &ascii)].into_iter();
        let mut texts = (id, aggregate, &error);
        loop {
            let parameters: &Parameters<'_> = &[
                (&self.inbox.consumer(), Type::TEXT),
                (&texts.0, Type::TEXT),
                (&event.body, Type::BYTEA),
                (&properties, Type::BYTEA),
                (&self.retry_seconds(), Type::FLOAT8),
                (&deferral.reason(), Type::TEXT),
                (texts.2, Type::TEXT),
                (&self.settings.queue, Type::TEXT),
                (&texts.1, Type::TEXT),
                (&claim.seq, Type::INT8),
            ];
            let stored = database.call(DEFER, parameters).await;
            match stored.map_err(Error::from) {
                Ok(row) => return Ok(row.try_get(0)?),
                Err(error @ Error::Argument(_)) => texts = fallbacks.next().ok_or(error)?,
                Err(error) => return Err(error),
            }
        }
    }
}
