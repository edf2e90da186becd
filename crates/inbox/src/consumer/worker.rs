//! Processes one message: makes an attempt, and after a failure records it and retries, parks or defers it.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::SystemTime;

use futures_util::FutureExt as _;
use lapin::Connection;
use tokio::time::{Instant, timeout};

use super::attempt_result::{AttemptResult, Next};
use super::claim::Claim;
use super::connect::{BoxError, Connect, Database, describe};
use super::deferred::{Deferral, WHILE_FULL};
use super::event::Event;
use super::handle::{Gap, GapAnswer, Handle};
use super::outcome::Outcome;
use super::parking::{Parking, ParkingPublisher, Reason};
use super::scheduler::Delivery;
use super::status::{NotReady, Problem};
use super::{REQUEST_TIMEOUT, Shared};
use crate::error::Error;
use crate::inbox::{Failed, Message, storable_texts};

/// The context of one worker task.
pub(super) struct Worker<C, H> {
    pub(super) shared: Arc<Shared<C, H>>,
    pub(super) connection: Arc<Connection>,
    pub(super) parking: Arc<ParkingPublisher>,
    /// Set when the session is ending, so that a batch starts no further handler.
    pub(super) draining: Arc<AtomicBool>,
}

/// The state of a message once the result of its attempt is recorded.
pub(super) enum Recorded {
    Settled(Outcome),
    Early,
    /// It is marked for a retry, for parking or for being deferred.
    Marked,
}

impl<C: Connect, H> Shared<C, H> {
    /// Opens and configures a database connection.
    pub(super) async fn database(&self) -> Result<Database, BoxError> {
        let connecting = async {
            let mut database = self.connect.database().await?;
            database.detect_overrides(self.liveness.process).await?;
            Ok(database)
        };
        timeout(REQUEST_TIMEOUT, connecting).await?
    }

    /// Opens a connection and checks that claims work, by claiming a dummy id and rolling back. The id is random,
    /// so that a process frozen during the check blocks no other.
    pub(super) async fn checked_database(&self) -> Result<Database, BoxError> {
        let mut database = self.database().await?;
        let id = format!("postrider-inbox: no message {:016x}", fastrand::u64(..));
        let claim = Claim { id: &id, in_order: self.retry_for.is_some(), ..Claim::default() };
        let (transaction, _) = database.begin_claim(&self.inbox, &claim, false).await?;
        transaction.rollback().await?;
        Ok(database)
    }

    /// Takes the idle connection, unless the server or a pooler has closed it, or else opens one.
    pub(super) async fn take_database(&self, idle: &mut Option<Database>) -> Result<Database, BoxError> {
        match idle.take().filter(|database| !database.client.is_closed()) {
            Some(database) => Ok(database),
            None => self.database().await,
        }
    }

    /// Returns the message with its sequence number, if that can become the baseline of its aggregate.
    fn baseline_message<'a>(&self, claim: &'a Claim<'_>) -> Option<Message<'a>> {
        let message = Message::new(claim.id).sequence(claim.aggregate.as_deref()?, claim.seq?);
        self.inbox.baseline(message).map(|_| message)
    }

    /// Keeps a later message from becoming the baseline of a new aggregate, which would make this one stale.
    pub(super) async fn set_baseline(&self, database: &mut Database, claim: &Claim<'_>) -> Result<(), Error> {
        let Some(message) = self.baseline_message(claim) else { return Ok(()) };
        let transaction = database.begin().await?;
        self.inbox.set_baseline(transaction.client(), message).await?;
        // After an error that was tolerated, this rolls back.
        Ok(transaction.commit().await?)
    }

    /// Counts a failed attempt. Each version of the text needs its own transaction, because a rejected one aborts it.
    async fn record_failure(
        &self,
        database: &mut Database,
        event: &Event,
        error: &str,
    ) -> Result<Option<Failed>, Error> {
        let [error, ascii] = storable_texts(error);
        let mut text = &error;
        loop {
            let transaction = database.begin().await?;
            match self.inbox.record(transaction.client(), Message::new(&event.message_id), text).await {
                Ok(failed) => return Ok(transaction.commit().await.map(|()| failed)?),
                Err(Error::Argument(_)) if *text != ascii => text = &ascii,
                Err(error) => return Err(error),
            }
        }
    }
}

impl<C: Connect, H: Handle> Worker<C, H> {
    /// Like [`Self::step`], but schedules another try after a problem.
    pub(super) async fn work(self, delivery: &mut Delivery, idle: &mut Option<Database>) -> Next {
        let result = self.step(delivery, idle).await;
        delivery.problem = result.as_ref().err().cloned();
        match result {
            Ok(next) => {
                delivery.outages = 0;
                next
            }
            Err(problem) if problem.is_full() => {
                delivery.outages = 0;
                delivery.not_before = Instant::now() + WHILE_FULL;
                Next::Retry
            }
            Err(outage) => {
                delivery.outages += 1;
                delivery.not_before = Instant::now() + self.shared.settings.retry.delay(delivery.outages);
                if delivery.outages == 1 {
                    tracing::warn!(
                        message_id = delivery.event.message_id,
                        aggregate = delivery.event.aggregate(),
                        "message delayed by an outage: {}",
                        outage.detail
                    );
                }
                Next::Retry
            }
        }
    }

    /// Makes one attempt unless the message has been given up, and parks or defers it if that is needed. An error
    /// means that a server is unavailable, or that the deferred messages are at their limit.
    ///
    /// The connection in `idle` is used if there is one. A connection that can be reused is left there.
    pub(super) async fn step(
        &self,
        delivery: &mut Delivery,
        idle: &mut Option<Database>,
    ) -> Result<Next, Problem> {
        let shared = &self.shared;
        if let Some(parking) = delivery.parking.take_if(|_| shared.retry_for.is_some()) {
            delivery.deferral = Some(shared.bad_property_deferral(&parking));
        }
        if delivery.parking.is_none() && delivery.deferral.is_none() {
            match self.try_once(delivery, idle).await.map_err(|error| Problem::database(&*error))? {
                Recorded::Settled(outcome) => {
                    shared.report(&delivery.event, outcome, delivery.duration);
                    return Ok(Next::Settled);
                }
                Recorded::Early => return Ok(Next::Early),
                Recorded::Marked => {}
            }
        }
        if let Some(deferral) = delivery.deferral.clone() {
            return shared.defer(delivery, &deferral, idle).await;
        }

        let Some(parking) = &delivery.parking else { return Ok(Next::Retry) };
        let event = &delivery.event;
        self.ensure_baseline(event, parking, idle).await.map_err(|error| Problem::database(&*error))?;
        self.parking
            .park(&self.connection, &shared.settings, shared.inbox.consumer(), event, parking)
            .await
            .map_err(|error| Problem::new(NotReady::Parking, describe(&*error)))?;
        shared.report(event, parking.reason.outcome(), delivery.duration);
        let (message_id, aggregate, reason) = (&event.message_id, event.aggregate(), parking.reason);
        tracing::warn!(message_id, aggregate, ?reason, "parked: {}", parking.error);
        Ok(Next::Settled)
    }

    /// Makes one attempt and records its result. An error means that the database is unavailable.
    async fn try_once(
        &self,
        delivery: &mut Delivery,
        idle: &mut Option<Database>,
    ) -> Result<Recorded, BoxError> {
        let (shared, settings) = (&self.shared, &self.shared.settings);
        let was_lost = std::mem::take(&mut delivery.lost);
        let mut database = shared.take_database(idle).await?;
        // Deferred messages are retried beside the only worker.
        let alone = delivery.alone || (settings.workers == 1 && shared.retry_for.is_none());
        let started = Instant::now();
        let attempt = async {
            timeout(settings.handle_limit, shared.attempt_delivery(&delivery.event, &mut database, alone))
                .await
        };
        let result = shared.in_turn(delivery.alone, attempt).await.ok();
        delivery.duration = started.elapsed();
        let result = match result {
            Some(AttemptResult::Lost(error)) if !was_lost => {
                delivery.lost = true;
                return Err(error.into());
            }
            Some(AttemptResult::Lost(error)) => {
                database = shared.database().await?;
                AttemptResult::Failed(error)
            }
            Some(result) => result,
            None => {
                // Dropping the old connection aborts its transaction.
                database = shared.database().await?;
                shared.too_slow()
            }
        };
        let recorded = self.record_result(delivery, &mut database, result, true).await?;
        *idle = Some(database);
        Ok(recorded)
    }

    /// Sets the baseline before a message is parked, because its failure may not have done so.
    async fn ensure_baseline(
        &self,
        event: &Event,
        parking: &Parking,
        idle: &mut Option<Database>,
    ) -> Result<(), BoxError> {
        let claim = self.shared.claim_for(event);
        // An early message has an aggregate with a baseline, and the id of a mismatch is completed.
        let is_needed = !matches!(parking.reason, Reason::Early | Reason::Mismatch);
        if is_needed && self.shared.baseline_message(&claim).is_some() {
            let mut database = self.shared.take_database(idle).await?;
            timeout(REQUEST_TIMEOUT, self.shared.set_baseline(&mut database, &claim)).await??;
            *idle = Some(database);
        }
        Ok(())
    }

    /// Records the result of an attempt in the inbox and in `delivery`.
    ///
    /// `is_first` is false if earlier messages of the aggregate were rolled back with this one. It must then not become
    /// the baseline, which would make them stale.
    pub(super) async fn record_result(
        &self,
        delivery: &mut Delivery,
        database: &mut Database,
        result: AttemptResult,
        is_first: bool,
    ) -> Result<Recorded, BoxError> {
        let (shared, event) = (&self.shared, Arc::clone(&delivery.event));
        if matches!(result, AttemptResult::Conflict(_))
            && let Some(pause) = delivery.conflicts.count()
        {
            delivery.alone |= delivery.conflicts.must_run_alone();
            delivery.not_before = Instant::now() + pause;
            return Ok(Recorded::Marked);
        }
        // The message is not stored here, because earlier messages of a failed batch must be handled first.
        delivery.deferral = shared.retry_for.and_then(|_| Deferral::after(&result));
        let (mut reason, error) = match result {
            _ if delivery.deferral.is_some() => return Ok(Recorded::Marked),
            AttemptResult::Defer => return Err(Error::Unknown("defer".to_owned()).into()),
            AttemptResult::Settled(outcome) => {
                shared.liveness.noted().remove(&event.message_id);
                return Ok(Recorded::Settled(outcome));
            }
            AttemptResult::Stale | AttemptResult::Early => {
                timeout(REQUEST_TIMEOUT, shared.cancel_note(database, &event.message_id)).await??;
                let is_early = matches!(result, AttemptResult::Early);
                return Ok(if is_early { Recorded::Early } else { Recorded::Settled(Outcome::Stale) });
            }
            AttemptResult::Alone => {
                delivery.alone = true;
                return Ok(Recorded::Marked);
            }
            AttemptResult::Exhausted(parking) => {
                delivery.parking = Some(parking);
                return Ok(Recorded::Marked);
            }
            AttemptResult::Outage(error) | AttemptResult::Lost(error) => return Err(error.into()),
            AttemptResult::Failed(error) | AttemptResult::Conflict(error) => (None, error),
            AttemptResult::Permanent(reason, error) => (Some(reason), error),
        };
        let (mut attempts, mut first_failed_at) = (0, SystemTime::now());
        if reason != Some(Reason::Mismatch) {
            let recorded = async {
                if is_first {
                    shared.set_baseline(database, &shared.claim_for(&event)).await?;
                }
                shared.record_failure(database, &event, &error).await
            };
            if let Some(reason) = reason {
                // The message must not be handled again, even if an outage keeps the failure from being counted.
                delivery.parking = Some(Parking::without_attempt(reason, error.clone()));
            }
            match timeout(REQUEST_TIMEOUT, recorded).await? {
                Ok(None) if reason.is_none() => {
                    shared.liveness.noted().remove(&event.message_id);
                    return Ok(Recorded::Settled(Outcome::Duplicate));
                }
                Ok(None) => {}
                Ok(Some(failed)) => (attempts, first_failed_at) = (failed.attempts, failed.first_at),
                // Attempts cannot be counted under this id, so retries would never end.
                Err(Error::Argument(_) | Error::TwoPhase(_)) => {
                    (attempts, reason) = (1, Some(reason.unwrap_or(Reason::Poison)));
                }
                Err(outage) => return Err(outage.into()),
            }
        }
        shared.liveness.noted().remove(&event.message_id);
        let failures = u32::try_from(attempts).unwrap_or(0);
        if reason.is_some() || failures >= shared.settings.attempts {
            let reason = reason.unwrap_or(Reason::Exhausted);
            delivery.parking = Some(Parking { reason, error, attempts, first_failed_at });
        } else {
            shared.report(&event, Outcome::Retry, delivery.duration);
            tracing::info!(
                message_id = event.message_id,
                aggregate = event.aggregate(),
                failures,
                "the handler failed and will be retried: {error}"
            );
            delivery.not_before = Instant::now() + shared.settings.retry.delay(failures);
        }
        Ok(Recorded::Marked)
    }

    /// Asks the handler about a gap, then marks the waiting messages for parking or skips the gap.
    pub(super) async fn close_gap(self, mut deliveries: Vec<Delivery>) -> Vec<Delivery> {
        let now = Instant::now();
        if let Err(outage) = self.ask_about_gap(&mut deliveries).await {
            tracing::warn!("the sequence gap remains: {}", describe(&*outage));
            let later = now + self.shared.settings.retry.max;
            for delivery in &mut deliveries {
                delivery.not_before = later;
            }
        }
        deliveries
    }

    async fn ask_about_gap(&self, deliveries: &mut [Delivery]) -> Result<(), BoxError> {
        let waiting: Vec<i64> =
            deliveries.iter().filter_map(|delivery| delivery.event.aggregate_seq).collect();
        let aggregate =
            deliveries.first().and_then(|delivery| delivery.event.aggregate()).unwrap_or_default();
        let gap = Gap { aggregate, waiting };
        let asked = AssertUnwindSafe(self.shared.handler.gap(&gap)).catch_unwind();
        let answer = timeout(self.shared.settings.handle_limit, asked).await?;
        match answer.map_err(|_| "the gap handler panicked")? {
            GapAnswer::Park => {
                let error = format!("messages of {} before it are missing", gap.aggregate);
                for delivery in &mut *deliveries {
                    delivery.parking = Some(Parking::without_attempt(Reason::Early, error.clone()));
                }
            }
            GapAnswer::Resynchronise => {
                let first = gap.waiting.first().copied().unwrap_or(1);
                let mut database = self.shared.database().await?;
                let skip = async {
                    let transaction = database.begin().await?;
                    self.shared.inbox.resynchronise(transaction.client(), "", &gap.aggregate, first).await?;
                    Ok::<_, Error>(transaction.commit().await?)
                };
                timeout(REQUEST_TIMEOUT, skip).await??;
            }
        }
        let now = Instant::now();
        for delivery in deliveries {
            (delivery.not_before, delivery.early_since) = (now, None);
        }
        Ok(())
    }
}
