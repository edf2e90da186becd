//! The event source that reads a logical replication slot.
//!
//! A session consists of a replication connection and an SQL connection that checks the slot and the publication.
//! At most one connection attempt and one check run at a time, and each has its own timeout.
//!
//! A backfill session holds the slot without reading it, and sends the rows of `postrider.existing` instead. That keeps
//! other relays in standby, so that newer events cannot overtake those rows. Its positions are page numbers and are never
//! acknowledged to the slot.

mod acknowledge;
mod check;
mod connect;
mod fallback;
mod stall;
mod unsendable;

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, OptionFuture};
use postrider_postgres::internal::preflight::tables::{Listed, Unlisted};
use postrider_postgres::internal::setup;
use postrider_postgres::internal::source::Replaced;
use postrider_postgres::internal::source::watch::Watch;
use postrider_postgres::{
    Admin, AdvanceTo, BackfillReader, DeliveredPosition, Error, FatalProblem, Reason, RelayTarget, Server,
    SlotStream,
};
use postrider_relay::{CheckId, Frame, Lsn, Watermark};
use tokio::time::{sleep_until, timeout};

use super::reconnect::Reconnect;
use super::{EventSource, NoSession, SourceEvent};
use crate::config::{Config, ConfigError, build};
use crate::health::NotReady;
use crate::run::recovery::driver::{Driver, SlotStart};
use crate::run::recovery::plan::Policy;
use acknowledge::Acknowledger;
use check::CheckResult;
use connect::Found;
use fallback::ProtocolChoice;
use stall::StallDetector;
use unsendable::Unsendable;

/// How long to wait for the error of a walsender that is known to have exited.
const FINAL_ERROR_TIMEOUT: Duration = Duration::from_secs(1);
/// If the end of a backfill is not stored within this time, its last rows are sent again.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);

/// Reads the slot, and reconnects with backoff.
pub(crate) struct Replication {
    server: Server,
    /// The same settings, restricted to the host and timeline of the latest session.
    session_server: Server,
    target: RelayTarget,
    /// The same, with the tables that the latest session reads because `init` has added them.
    session_target: RelayTarget,
    listed: Listed,
    /// What the database recorded about other tables when that session began.
    unlisted: Unlisted,
    report_every: Duration,
    stalled_after: Duration,
    driver: Arc<Driver>,
    /// The rows that the session sends in place of the slot's events.
    backfill: Option<BackfillReader>,
    /// The driver's policy is fulfilled.
    is_done: bool,
    /// Set from the moment the slot is opened until the session ends.
    opened_slot: Option<SlotStart>,
    state: State,
    /// The SQL connection. A running check takes it and hands it back.
    admin: Option<Admin>,
    running_check: Option<(CheckId, BoxFuture<'static, CheckResult>)>,
    /// The session's latest check, which is repeated if the walsender's exit left it unanswered.
    last_check: Option<CheckId>,
    /// Since when the checks have been failing, and the latest error.
    check_failure: Option<(Instant, Error)>,
    /// When [`EventSource::next`] last returned a frame, or else when the session started.
    last_frame_at: Instant,
    /// Completes when another host has been promoted during the session.
    superseded: Option<BoxFuture<'static, String>>,
    stall: StallDetector,
    protocol: ProtocolChoice,
    /// The highest position acknowledged or observed. It outlives the session, to verify the slot after a promotion.
    delivered: Option<DeliveredPosition>,
    /// How many of the next checks must update [`DeliveredPosition::quarantine_lsn`].
    checks_after_quarantine_job: u8,
    synchronous_warning: Option<String>,
    /// The coverage problems that have been logged.
    coverage_warnings: Vec<String>,
    /// The source is finished once this position is acknowledged.
    end: Option<Lsn>,
    reconnect: Reconnect,
    watch: Watch,
    has_connected: bool,
}

enum State {
    /// Waiting for the time of the next connection attempt.
    Waiting(Instant),
    Connecting(BoxFuture<'static, Result<Found, Error>>),
    Reading(Box<Reading>),
    /// The walsender has exited, and the rest of the stream is being read to learn why.
    Ending(BoxFuture<'static, Result<Wakeup, Error>>),
    /// The server cannot send the next transaction.
    Blocked(Unsendable),
    /// The end of a backfill is being stored.
    Finishing(BoxFuture<'static, ()>),
    /// A fatal problem was reported.
    Failed,
}

struct Reading {
    stream: SlotStream,
    acks: Acknowledger,
}

/// What a [`State`] has been waiting for.
enum Wakeup {
    Connect,
    Attempted(Found),
    Frame(Frame),
    Blocked(Unsendable),
    /// The stream must continue with protocol 1. [`State::Ending`] also hands the stream back.
    FallBack(Error, Option<Box<Reading>>),
    Replaced(Replaced),
    /// The return to streaming has failed, and the earlier walsender continues.
    NotReplaced(Error),
    Event(SourceEvent),
    Finished,
}

/// Waits for the next frame, or for the walsender that is replacing the current one. Cancel safe.
async fn wait_for_stream(stream: &mut SlotStream) -> Result<Wakeup, Error> {
    if stream.is_replacing() {
        return match stream.replaced().await {
            Err(error) if stream.can_continue() => Ok(Wakeup::NotReplaced(error)),
            result => result.map(Wakeup::Replaced),
        };
    }
    match stream.next().await {
        Ok(frame) => Ok(Wakeup::Frame(frame)),
        Err(cause) if stream.needs_fallback() => Ok(Wakeup::FallBack(cause, None)),
        Err(error) => Unsendable::from_error(error, Vec::new(), stream).map(Wakeup::Blocked),
    }
}

impl State {
    /// Cancel safe.
    async fn wait(&mut self, accepting: bool, backfilling: bool) -> Result<Wakeup, Error> {
        match self {
            Self::Waiting(until) => {
                sleep_until((*until).into()).await;
                Ok(Wakeup::Connect)
            }
            Self::Connecting(attempt) => attempt.await.map(Wakeup::Attempted),
            Self::Reading(reading) => loop {
                let Reading { stream, acks } = &mut **reading;
                let is_replacing = stream.is_replacing();
                if !is_replacing {
                    acks.proceed(stream);
                }
                tokio::select! {
                    biased;
                    stored = acks.stored() => if let Some(watermark) = stored {
                        stream.report(watermark);
                    },
                    wakeup = wait_for_stream(stream), if is_replacing || (accepting && !backfilling) => break wakeup,
                }
            },
            Self::Finishing(finishing) => {
                finishing.await;
                Ok(Wakeup::Finished)
            }
            Self::Ending(ending) => ending.await,
            Self::Blocked(unsendable) if !backfilling => Ok(Wakeup::Event(unsendable.next(accepting).await)),
            _ => std::future::pending().await,
        }
    }
}

impl Replication {
    /// Creates the source. It connects when it is first polled.
    pub(crate) fn new(config: &Config, driver: Arc<Driver>) -> Result<Self, ConfigError> {
        let (server, target) = (build::server(config)?, build::target(config)?);
        Ok(Self {
            session_server: server.clone(),
            server,
            session_target: target.clone(),
            target,
            listed: build::listed_tables(config),
            unlisted: Unlisted::default(),
            report_every: config.postgres.report_every,
            stalled_after: config.http.stalled_after,
            driver,
            backfill: None,
            is_done: false,
            opened_slot: None,
            state: State::Waiting(Instant::now()),
            admin: None,
            running_check: None,
            last_check: None,
            check_failure: None,
            last_frame_at: Instant::now(),
            superseded: None,
            stall: StallDetector::default(),
            protocol: ProtocolChoice::of(config),
            delivered: None,
            checks_after_quarantine_job: 0,
            synchronous_warning: None,
            coverage_warnings: Vec::new(),
            end: None,
            reconnect: Reconnect::default(),
            watch: Watch::default(),
            has_connected: false,
        })
    }

    /// Makes the source finish at `end`.
    pub(crate) fn until(self, end: Lsn) -> Self {
        Self { end: Some(end), ..self }
    }

    /// Ends the session and reconnects, so that the recovery loop takes its next step.
    fn restart(&mut self, why: &str) -> SourceEvent {
        SourceEvent::Disconnected(self.retry_later(NoSession::Recovering(why.to_owned())))
    }

    /// Ends the session or the connection attempt, and schedules the next attempt unless `error` is fatal. Whether a
    /// problem with the slot is fatal is for the recovery loop to decide.
    fn fail(&mut self, error: Error) -> SourceEvent {
        match error {
            Error::Stop(problem) => match (problem.reason, self.opened_slot) {
                (Reason::SlotLost, Some(slot)) => {
                    self.driver.on_unreadable(slot, (*problem).clone());
                    self.restart(&problem.what)
                }
                (
                    Reason::NoSlot
                    | Reason::SlotLost
                    | Reason::SlotKind
                    | Reason::SlotReplaced
                    | Reason::SlotElsewhere,
                    _,
                ) => self.restart(&problem.what),
                _ => self.stop(problem),
            },
            Error::Standby { pid } => SourceEvent::Disconnected(self.retry_later(NoSession::Standby { pid })),
            Error::Outage(why) => SourceEvent::Disconnected(self.retry_later(NoSession::Outage(why))),
        }
    }

    fn stop(&mut self, problem: Box<FatalProblem>) -> SourceEvent {
        self.end_session(State::Failed);
        SourceEvent::Fatal(problem)
    }

    fn retry_later(&mut self, cause: NoSession) -> NoSession {
        let next_attempt = self.reconnect.after(&cause);
        self.end_session(State::Waiting(next_attempt));
        cause
    }

    /// Drops all connections of the session.
    fn end_session(&mut self, next: State) {
        (self.state, self.opened_slot, self.backfill) = (next, None, None);
        (self.admin, self.running_check, self.superseded) = (None, None, None);
    }

    /// Describes a commit that has not become visible for too long.
    fn held_commit(&self) -> Option<String> {
        let State::Reading(reading) = &self.state else { return None };
        reading.stream.describe_held_commit(self.stalled_after)
    }

    /// Describes the failure that has kept the relay from acknowledging for too long.
    fn frozen_slot(&self) -> Option<String> {
        let State::Reading(reading) = &self.state else { return None };
        let mut failures = self.check_failure.iter().chain(&reading.acks.failure);
        let (since, error) = failures.find(|(since, _)| since.elapsed() > self.stalled_after)?;
        Some(format!("the slot has not advanced for {} s: failed to {error}", since.elapsed().as_secs()))
    }

    fn on_delivered(&mut self, position: Lsn) {
        if let Some(delivered) = &mut self.delivered {
            delivered.lsn = delivered.lsn.max(position);
        }
    }

    fn acknowledged(&self) -> Lsn {
        self.delivered.as_ref().map_or(Lsn(0), |delivered| delivered.lsn)
    }
}

impl EventSource for Replication {
    async fn next(&mut self, accepting: bool) -> SourceEvent {
        let backfilling = self.backfill.is_some();
        if !accepting || backfilling {
            self.stall.on_backpressure();
        }
        loop {
            let check = async {
                let (id, check) = self.running_check.as_mut()?;
                Some((*id, check.await))
            };
            tokio::select! {
                // A check may find a fatal problem, so it takes priority over new frames.
                biased;
                Some((id, result)) = check => {
                    if let Some(event) = self.on_check_result(id, result) {
                        // A relay that is stopping or has no room for frames would gain nothing from a new walsender.
                        if accepting && let SourceEvent::Checked(_, _, Some(inspection)) = &event {
                            self.return_to_streaming_if_due(inspection);
                        }
                        return event;
                    }
                }
                Some(why) = OptionFuture::from(self.superseded.as_mut()) => return self.fail(Error::Outage(why)),
                wakeup = self.state.wait(accepting, backfilling) => match wakeup {
                    Ok(Wakeup::Connect) => self.connect(None),
                    Ok(Wakeup::Attempted(found)) => {
                        if let Some(event) = self.on_attempt(found) {
                            return event;
                        }
                    }
                    Ok(Wakeup::Frame(frame)) => {
                        self.stall.on_frame(&frame);
                        self.last_frame_at = Instant::now();
                        return SourceEvent::Frame(frame);
                    }
                    Ok(Wakeup::Blocked(unsendable)) => return self.on_blocked(unsendable),
                    Ok(Wakeup::FallBack(cause, reading)) => {
                        if let Some(reading) = reading {
                            self.state = State::Reading(reading);
                        }
                        if let Some(event) = self.fall_back(cause) {
                            return event;
                        }
                    }
                    Ok(Wakeup::Replaced(Replaced::By(walsender_pid))) => return self.on_replaced(walsender_pid),
                    Ok(Wakeup::Replaced(Replaced::Declined(obstacle))) => self.on_declined(&obstacle),
                    Ok(Wakeup::NotReplaced(error)) => self.on_not_replaced(&error),
                    Ok(Wakeup::Event(event)) => return event,
                    Ok(Wakeup::Finished) => return self.restart("the missing rows are sent, resuming the stream"),
                    Err(error) => return self.fail(error),
                },
                Some(frame) = OptionFuture::from(self.backfill.as_mut().map(BackfillReader::next)), if accepting => {
                    self.last_frame_at = Instant::now();
                    return frame.map_or_else(|error| self.fail(error), SourceEvent::Frame);
                }
            }
        }
    }

    fn try_next(&mut self) -> Option<Frame> {
        if let Some(rows) = &mut self.backfill {
            return rows.try_next();
        }
        let State::Reading(reading) = &mut self.state else { return None };
        reading.stream.try_next().inspect(|frame| self.stall.on_frame(frame))
    }

    fn check(&mut self, id: CheckId) {
        self.start_check(id);
    }

    fn acknowledge(&mut self, watermark: Watermark) {
        if let Some(rows) = &mut self.backfill {
            return rows.report(watermark);
        }
        match &mut self.state {
            State::Reading(reading) => reading.acks.acknowledge(watermark),
            State::Blocked(unsendable) => unsendable.ack_pending = true,
            State::Ending(_) => {}
            State::Waiting(_) | State::Connecting(_) | State::Finishing(_) | State::Failed => return,
        }
        self.on_delivered(watermark.lsn());
    }

    fn on_quarantine_job(&mut self) {
        // The next check to finish may have started before the job committed, but the one after it cannot have.
        self.checks_after_quarantine_job = 2;
    }

    fn disconnect(&mut self, why: &str) -> NoSession {
        self.retry_later(NoSession::Outage(why.to_owned()))
    }

    fn watch(&self) -> &Watch {
        &self.watch
    }

    fn connection(&self) -> Option<&Admin> {
        let State::Reading(reading) = &self.state else { return self.admin.as_ref() };
        Some(&reading.acks.admin)
    }

    fn stand_by(&mut self, pause: Duration) -> NoSession {
        self.end_session(State::Waiting(Instant::now() + pause));
        NoSession::Standby { pid: None }
    }

    /// The walsender has exited. Its last error is read before reconnecting, because a new session might only run
    /// into the same problem.
    fn on_fenced(&mut self, error: Error) {
        self.state = match std::mem::replace(&mut self.state, State::Failed) {
            State::Reading(mut reading) if !reading.stream.is_replacing() => {
                self.running_check = None;
                State::Ending(Box::pin(async move {
                    let stream = &mut reading.stream;
                    let (frames, error) = stream.drain_until_error(FINAL_ERROR_TIMEOUT).await.ok_or(error)?;
                    if stream.needs_fallback() {
                        stream.put_back(frames);
                        return Ok(Wakeup::FallBack(error, Some(reading)));
                    }
                    Unsendable::from_error(error, frames, stream).map(Wakeup::Blocked)
                }))
            }
            // In the blocked state this only means that another relay tried the slot. It will get no further.
            // During a replacement, the task is repeated with the new walsender.
            other => other,
        };
    }

    fn is_finished(&self) -> bool {
        let is_sent = self.driver.policy() == Policy::SendBackfill
            && self.backfill.as_ref().is_some_and(BackfillReader::is_sent);
        let is_at_end = self.end.is_some_and(|end| self.acknowledged() >= end);
        self.is_done || is_sent || (matches!(self.state, State::Reading(_)) && is_at_end)
    }

    fn on_caught_up(&mut self) -> bool {
        self.resume_if_skipped()
    }

    /// A command has no further session, and finishes its backfill when it closes the source.
    fn has_sent_backfill(&self) -> bool {
        self.driver.policy() != Policy::SendBackfill
            && self.backfill.as_ref().is_some_and(BackfillReader::is_sent)
    }

    /// Stores that the backfill is sent while still holding the slot.
    fn finish_backfill(&mut self) {
        let Some(rows) = self.backfill.take() else { return };
        let holding = std::mem::replace(&mut self.state, State::Failed);
        self.state = State::Finishing(Box::pin(async move {
            rows.close(FINISH_TIMEOUT).await;
            drop(holding);
        }));
    }

    fn not_ready(&self) -> Option<(NotReady, String)> {
        match &self.state {
            state if self.backfill.is_some() || matches!(state, State::Finishing(_)) => {
                Some((NotReady::Postgres, "recovering: sending missing rows from the outbox".to_owned()))
            }
            State::Blocked(unsendable) => Some((NotReady::Postgres, unsendable.describe())),
            State::Ending(_) => Some((NotReady::Postgres, "the walsender has exited".to_owned())),
            _ => Some((
                NotReady::Stalled,
                self.held_commit()
                    .or_else(|| self.frozen_slot())
                    .or_else(|| self.stall.describe(self.stalled_after))?,
            )),
        }
    }

    async fn close(self, last: Option<Watermark>, limit: Duration) -> Option<Lsn> {
        if let Some(rows) = self.backfill {
            rows.close(limit).await;
            if let State::Reading(reading) = self.state {
                reading.stream.close(None, limit).await;
            }
            return last.map(Watermark::lsn);
        }
        match self.state {
            State::Reading(reading) => {
                let (Reading { mut stream, acks }, started) = (*reading, Instant::now());
                if stream.is_replacing() {
                    timeout(limit / 2, wait_for_stream(&mut stream)).await.ok()?.ok()?;
                }
                let last = OptionFuture::from(last.map(|last| acks.finish(&stream, last, limit / 2))).await;
                stream.close(last.flatten(), limit.saturating_sub(started.elapsed())).await
            }
            State::Blocked(unsendable) if unsendable.ack_pending => {
                // There is no walsender to acknowledge to, so advance the slot with SQL.
                let to = AdvanceTo::Lsn(last?.lsn());
                let advance = async {
                    setup::slot_advance(&Admin::connect(&self.session_server).await?, self.target.slot(), to)
                        .await
                };
                timeout(limit, advance).await.ok()?.ok()
            }
            State::Blocked(_) => last.map(Watermark::lsn),
            State::Waiting(_)
            | State::Connecting(_)
            | State::Ending(_)
            | State::Finishing(_)
            | State::Failed => None,
        }
    }
}
