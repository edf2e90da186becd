//! The event source that streams a logical replication slot.
//!
//! A session consists of a replication connection and an SQL connection that checks the slot and the publication.
//! At most one connection attempt and one check run at a time, and each has its own timeout.

mod check;
mod connect;
mod stall;
mod unsendable;

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, OptionFuture};
use postrider_postgres::{Admin, AdvanceTo, DeliveredPosition, Error, RelayTarget, Server, SlotStream};
use postrider_relay::{CheckId, Frame, Lsn, Watermark};
use tokio::time::{sleep_until, timeout};

use super::reconnect::Reconnect;
use super::repair::{Repair, SlotStart};
use super::{EventSource, NoSession, SourceEvent};
use crate::config::{Config, ConfigError, build};
use crate::health::NotReady;
use check::CheckResult;
use connect::Outcome;
use stall::StallDetector;
use unsendable::Unsendable;

/// How long to wait for the error of a walsender that is known to have exited.
const FINAL_ERROR_TIMEOUT: Duration = Duration::from_secs(1);

/// Streams the slot, and reconnects with backoff.
pub(crate) struct Replication {
    server: Server,
    /// The same settings, restricted to the host and timeline of the latest session.
    session_server: Server,
    target: RelayTarget,
    report_every: Duration,
    stalled_after: Duration,
    /// The slot is held for a backfill and is not read.
    backfilling: bool,
    /// Another relay holds the slot and has completed the backfill.
    pub(super) backfill_sent_elsewhere: bool,
    repair: Option<Arc<Repair>>,
    /// Set from the moment the slot is opened until the session ends.
    opened_slot: Option<SlotStart>,
    state: State,
    /// The SQL connection. A running check takes it and hands it back.
    admin: Option<Admin>,
    running_check: Option<(CheckId, BoxFuture<'static, CheckResult>)>,
    /// The session's latest check, which is repeated if the walsender's exit left it unanswered.
    last_check: Option<CheckId>,
    checks_failing_since: Option<Instant>,
    /// Completes when another host has been promoted during the session.
    superseded: Option<BoxFuture<'static, String>>,
    stall: StallDetector,
    /// The highest position acknowledged or observed. It outlives the session, to verify the slot after a promotion.
    delivered: Option<DeliveredPosition>,
    /// How many of the next checks must update [`DeliveredPosition::quarantine_lsn`].
    checks_after_quarantine_job: u8,
    /// When this relay first found a promoted slot that it cannot verify.
    unproven_since: Option<Instant>,
    synchronous_warning: Option<String>,
    /// The coverage problems that have been logged.
    coverage_warnings: Vec<String>,
    /// The source is finished once this position is acknowledged.
    end: Option<Lsn>,
    reconnect: Reconnect,
    has_connected: bool,
}

enum State {
    /// Waiting for the time of the next connection attempt.
    Waiting(Instant),
    Connecting(BoxFuture<'static, Result<Outcome, Error>>),
    Streaming(Box<SlotStream>),
    /// The walsender has exited, and the rest of the stream is being read to learn why.
    Ending(BoxFuture<'static, Result<Unsendable, Error>>),
    /// The server cannot send the next transaction.
    Blocked(Unsendable),
    /// A fatal problem was reported.
    Failed,
}

/// What a [`State`] has been waiting for.
enum Step {
    Connect,
    Attempted(Outcome),
    Frame(Frame),
    Blocked(Unsendable),
    Event(SourceEvent),
}

impl State {
    /// Cancel safe.
    async fn step(&mut self, accepting: bool, backfilling: bool) -> Result<Step, Error> {
        match self {
            Self::Waiting(until) => {
                sleep_until((*until).into()).await;
                Ok(Step::Connect)
            }
            Self::Connecting(attempt) => attempt.await.map(Step::Attempted),
            Self::Streaming(stream) if accepting => match stream.next().await {
                Ok(frame) => Ok(Step::Frame(frame)),
                Err(error) => Unsendable::from_error(error, Vec::new(), stream).map(Step::Blocked),
            },
            Self::Ending(ending) => ending.await.map(Step::Blocked),
            Self::Blocked(unsendable) if !backfilling => Ok(Step::Event(unsendable.next(accepting).await)),
            _ => std::future::pending().await,
        }
    }
}

impl Replication {
    /// Creates the source. It connects when it is first polled.
    pub(crate) fn new(config: &Config) -> Result<Self, ConfigError> {
        let server = build::server(config)?;
        Ok(Self {
            session_server: server.clone(),
            server,
            target: build::target(config)?,
            report_every: config.postgres.report_every,
            stalled_after: config.http.stalled_after,
            backfilling: false,
            backfill_sent_elsewhere: false,
            repair: None,
            opened_slot: None,
            state: State::Waiting(Instant::now()),
            admin: None,
            running_check: None,
            last_check: None,
            checks_failing_since: None,
            superseded: None,
            stall: StallDetector::default(),
            delivered: None,
            checks_after_quarantine_job: 0,
            unproven_since: None,
            synchronous_warning: None,
            coverage_warnings: Vec::new(),
            end: None,
            reconnect: Reconnect::default(),
            has_connected: false,
        })
    }

    /// Makes the source finish at `end`.
    pub(crate) fn until(self, end: Lsn) -> Self {
        Self { end: Some(end), ..self }
    }

    /// Makes the source hold the slot for a backfill. The caller must not accept frames from it.
    pub(super) fn for_backfill(self) -> Self {
        Self { backfilling: true, ..self }
    }

    /// Enables `recover.auto` if `repair` is set. A session that follows a repair may hold the slot for a
    /// backfill instead of reading it; see [`Self::is_backfilling`].
    pub(super) fn with_repair(self, repair: Option<Arc<Repair>>) -> Self {
        Self { repair, ..self }
    }

    /// Whether the latest session holds the slot for a backfill.
    pub(super) fn is_backfilling(&self) -> bool {
        self.backfilling
    }

    /// Ends the session and reconnects, which takes the next step of a recovery.
    pub(super) fn restart(&mut self, why: &str) -> SourceEvent {
        SourceEvent::Disconnected(self.retry_later(NoSession::Recovering(why.to_owned())))
    }

    /// The session's SQL connection, unless a check is using it.
    pub(super) fn connection(&self) -> Option<(Admin, RelayTarget)> {
        Some((self.admin.clone()?, self.target.clone()))
    }

    /// Ends the session or the connection attempt, and schedules the next attempt unless `error` is fatal.
    pub(super) fn fail(&mut self, error: Error) -> SourceEvent {
        let repair = self.repair.as_ref().zip(self.opened_slot);
        match error {
            Error::Stop(problem)
                if repair.is_some_and(|(repair, slot)| repair.on_fatal(problem.reason, slot)) =>
            {
                self.restart(&problem.what)
            }
            Error::Stop(problem) => {
                self.end_session(State::Failed);
                SourceEvent::Fatal(problem)
            }
            Error::Standby { pid } => SourceEvent::Disconnected(self.retry_later(NoSession::Standby { pid })),
            Error::Outage(why) => SourceEvent::Disconnected(self.retry_later(NoSession::Outage(why))),
        }
    }

    fn retry_later(&mut self, cause: NoSession) -> NoSession {
        let next_attempt = self.reconnect.after(&cause);
        self.end_session(State::Waiting(next_attempt));
        cause
    }

    /// Drops all connections of the session.
    fn end_session(&mut self, next: State) {
        (self.state, self.opened_slot) = (next, None);
        (self.admin, self.running_check, self.superseded) = (None, None, None);
    }

    fn acknowledged(&self) -> Lsn {
        self.delivered.as_ref().map_or(Lsn(0), |delivered| delivered.lsn)
    }
}

impl EventSource for Replication {
    async fn next(&mut self, accepting: bool) -> SourceEvent {
        if !accepting {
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
                        return event;
                    }
                }
                Some(why) = OptionFuture::from(self.superseded.as_mut()) => return self.fail(Error::Outage(why)),
                step = self.state.step(accepting, self.backfilling) => match step {
                    Ok(Step::Connect) => self.connect(None),
                    Ok(Step::Attempted(outcome)) => {
                        if let Some(event) = self.on_attempt(outcome) {
                            return event;
                        }
                    }
                    Ok(Step::Frame(frame)) => {
                        self.stall.on_frame(&frame);
                        return SourceEvent::Frame(frame);
                    }
                    Ok(Step::Blocked(unsendable)) => return self.on_blocked(unsendable),
                    Ok(Step::Event(event)) => return event,
                    Err(error) => return self.fail(error),
                },
            }
        }
    }

    fn try_next(&mut self) -> Option<Frame> {
        let State::Streaming(stream) = &mut self.state else { return None };
        stream.try_next().inspect(|frame| self.stall.on_frame(frame))
    }

    fn check(&mut self, id: CheckId) {
        self.start_check(id);
    }

    fn acknowledge(&mut self, watermark: Watermark) {
        match &mut self.state {
            State::Streaming(stream) => stream.report(watermark),
            State::Blocked(unsendable) => unsendable.ack_pending = true,
            State::Ending(_) => {}
            State::Waiting(_) | State::Connecting(_) | State::Failed => return,
        }
        if let Some(delivered) = &mut self.delivered {
            delivered.lsn = delivered.lsn.max(watermark.lsn());
        }
    }

    fn on_quarantine_job(&mut self) {
        // The next check to finish may have started before the job committed, but the one after it cannot have.
        self.checks_after_quarantine_job = 2;
    }

    fn disconnect(&mut self, why: &str) -> NoSession {
        self.retry_later(NoSession::Outage(why.to_owned()))
    }

    /// The walsender has exited. Its last error is read before reconnecting, because a new session might only run
    /// into the same problem.
    fn on_fenced(&mut self, error: Error) {
        self.state = match std::mem::replace(&mut self.state, State::Failed) {
            State::Streaming(mut stream) => {
                self.running_check = None;
                State::Ending(Box::pin(async move {
                    let (frames, error) = stream.drain_until_error(FINAL_ERROR_TIMEOUT).await.ok_or(error)?;
                    Unsendable::from_error(error, frames, &stream)
                }))
            }
            // In the blocked state this only means that another relay tried the slot. It will get no further.
            other => other,
        };
    }

    fn is_finished(&self) -> bool {
        matches!(self.state, State::Streaming(_)) && self.end.is_some_and(|end| self.acknowledged() >= end)
    }

    fn on_caught_up(&mut self) -> bool {
        self.resume_if_skipped()
    }

    fn not_ready(&self) -> Option<(NotReady, String)> {
        match &self.state {
            State::Blocked(unsendable) => Some((NotReady::Postgres, unsendable.describe())),
            State::Ending(_) => Some((NotReady::Postgres, "the walsender has exited".to_owned())),
            _ => Some((NotReady::Stalled, self.stall.describe(self.stalled_after)?)),
        }
    }

    async fn close(self, last: Option<Watermark>, limit: Duration) -> Option<Lsn> {
        match self.state {
            State::Streaming(stream) => stream.close(last, limit).await,
            State::Blocked(unsendable) if unsendable.ack_pending => {
                // There is no walsender to acknowledge to, so advance the slot with SQL.
                let to = AdvanceTo::Lsn(last?.lsn());
                let advance = async {
                    Admin::connect(&self.session_server).await?.slot_advance(self.target.slot(), to).await
                };
                timeout(limit, advance).await.ok()?.ok()
            }
            State::Blocked(_) => last.map(Watermark::lsn),
            State::Waiting(_) | State::Connecting(_) | State::Ending(_) | State::Failed => None,
        }
    }
}
