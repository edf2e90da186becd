//! The event source that reads a logical replication slot.
//!
//! Each piece of state belongs to the type that has its lifetime:
//!
//! | Type | Lifetime |
//! | --- | --- |
//! | [`Replication`] | The process. It starts and ends the sessions, with one connection attempt at a time. |
//! | [`Settings`] | The process. It has the configuration, and the recovery driver, which keeps its own state between sessions. |
//! | [`Memory`] | The process. It has what a session leaves for the next one. |
//! | [`SlotSession`] | One session, which ends when this value is dropped. |
//! | [`phase::Phase`] | A part of a session, such as the time in which it has a walsender. |

mod acknowledge;
mod check;
mod check_gate;
mod check_state;
mod connect;
mod decoding_failure;
mod fallback;
mod lag;
mod memory;
mod phase;
mod protocol_choice;
mod session;
mod stall;
mod unsendable;

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use futures_util::future::BoxFuture;
use postrider_config::{Config, ConfigError, build};
use postrider_postgres::preflight::tables::Listed;
use postrider_postgres::source::UNDECODABLE_ADVICE;
use postrider_postgres::source::watch::Watch;
use postrider_postgres::{Admin, Error, FatalProblem, Reason, RelayTarget, Server};
use postrider_relay::{CheckId, Frame, Lsn, Watermark};
use tokio::time::sleep_until;

use self::connect::Found;
use self::memory::Memory;
use self::session::{SessionEnd, SlotSession};
use super::reconnect::Reconnect;
use super::{EventSource, NoSession, SourceEvent};
use crate::health::NotReady;
use crate::run::recovery::driver::{Driver, SlotStart};
use crate::run::recovery::plan::Policy;

/// The pause after the server has repeatedly failed to decode the WAL. Each attempt reads that WAL again, and fills both logs.
const DECODING_PAUSE: Duration = Duration::from_secs(5);

/// Reads the slot, and reconnects with backoff.
pub struct Replication {
    settings: Arc<Settings>,
    state: State,
    memory: Memory,
    reconnect: Reconnect,
    watch: Watch,
    has_connected: bool,
    /// The source is finished once this position is acknowledged.
    end: Option<Lsn>,
    /// The driver's policy is fulfilled.
    is_done: bool,
}

struct Settings {
    server: Server,
    target: RelayTarget,
    publisher: postrider_rabbitmq::Settings,
    listed: Listed,
    report_every: Duration,
    stalled_after: Duration,
    driver: Arc<Driver>,
}

enum State {
    /// Waiting for the time of the next connection attempt.
    Waiting(Instant),
    Connecting {
        attempt: BoxFuture<'static, Result<Found, Error>>,
        /// Set once the attempt has begun to open the slot.
        opened_slot: Option<SlotStart>,
    },
    Active(Box<SlotSession>),
    /// A fatal problem was reported.
    Failed,
}

impl State {
    fn session(&self) -> Option<&SlotSession> {
        let Self::Active(session) = self else { return None };
        Some(session)
    }

    fn opened_slot(&self) -> Option<SlotStart> {
        match self {
            Self::Connecting { opened_slot, .. } => *opened_slot,
            Self::Active(session) => session.opened_slot,
            Self::Waiting(_) | Self::Failed => None,
        }
    }
}

impl Replication {
    /// Creates the source. It connects when it is first polled.
    pub fn new(config: &Config, driver: Arc<Driver>) -> Result<Self, ConfigError> {
        let settings = Settings {
            server: build::server(config)?,
            target: build::target(config)?,
            publisher: build::publisher(config)?,
            listed: build::listed_tables(config),
            report_every: config.postgres.report_every,
            stalled_after: config.http.stalled_after,
            driver,
        };
        Ok(Self {
            settings: Arc::new(settings),
            state: State::Waiting(Instant::now()),
            memory: Memory::new(config),
            reconnect: Reconnect::default(),
            watch: Watch::default(),
            has_connected: false,
            end: None,
            is_done: false,
        })
    }

    /// Makes the source finish at `end`.
    #[must_use]
    pub fn until(self, end: Lsn) -> Self {
        Self { end: Some(end), ..self }
    }

    /// Ends the session and reconnects, so that the recovery loop takes its next step.
    fn restart(&mut self, why: &str) -> SourceEvent {
        SourceEvent::Disconnected(self.retry_later(NoSession::Recovering(why.to_owned())))
    }

    /// Ends the session or the connection attempt, and schedules the next attempt unless `error` is fatal. Whether a
    /// problem with the slot is fatal is for the recovery loop to decide.
    fn fail(&mut self, error: Error) -> SourceEvent {
        if error.is_decoding_failure() {
            // The server may fail only while it streams large transactions.
            self.memory.protocol.fall_back(Instant::now(), Vec::new());
            let delivered = self.memory.delivered_lsn();
            self.memory.decoding_failure.on_error(delivered, format!("{error}; {UNDECODABLE_ADVICE}"));
            if let Some(why) = self.memory.decoding_failure.repeated() {
                self.state = State::Waiting(Instant::now() + DECODING_PAUSE);
                return SourceEvent::Disconnected(NoSession::Outage(why));
            }
        }
        match error {
            Error::Stop(problem) => match (problem.reason, self.state.opened_slot()) {
                (Reason::SlotLost, Some(slot)) => {
                    self.settings.driver.on_unreadable(slot, (*problem).clone());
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
            Error::Outage(outage) => {
                SourceEvent::Disconnected(self.retry_later(NoSession::Outage(outage.message)))
            }
        }
    }

    fn stop(&mut self, problem: Box<FatalProblem>) -> SourceEvent {
        self.state = State::Failed;
        SourceEvent::Fatal(problem)
    }

    fn retry_later(&mut self, cause: NoSession) -> NoSession {
        self.state = State::Waiting(self.reconnect.after(&cause));
        cause
    }

    fn is_backfill_sent(&self) -> bool {
        self.state.session().is_some_and(SlotSession::is_backfill_sent)
    }
}

impl EventSource for Replication {
    async fn next(&mut self, accepting: bool) -> SourceEvent {
        loop {
            match &mut self.state {
                State::Waiting(until) => {
                    sleep_until((*until).into()).await;
                    self.connect(None);
                }
                State::Connecting { attempt, .. } => match attempt.await {
                    Ok(found) => {
                        if let Some(event) = self.on_attempt(found) {
                            return event;
                        }
                    }
                    Err(error) => return self.fail(error),
                },
                State::Active(session) => {
                    return match session.next(&mut self.memory, accepting).await {
                        Ok(event) => event,
                        Err(SessionEnd::Failed(error)) => self.fail(error),
                        Err(SessionEnd::Restart(why)) => self.restart(&why),
                    };
                }
                State::Failed => return std::future::pending().await,
            }
        }
    }

    fn try_next(&mut self) -> Option<Frame> {
        let State::Active(session) = &mut self.state else { return None };
        session.try_next(&mut self.memory)
    }

    fn check(&mut self, id: CheckId) {
        if let State::Active(session) = &mut self.state {
            session.start_check(&self.memory, id);
        }
    }

    fn acknowledge(&mut self, watermark: Watermark) {
        if let State::Active(session) = &mut self.state {
            session.acknowledge(&mut self.memory, watermark);
        }
    }

    fn on_quarantine_job(&mut self) {
        self.memory.on_quarantine_job();
    }

    fn disconnect(&mut self, why: &str) -> NoSession {
        self.retry_later(NoSession::Outage(why.to_owned()))
    }

    fn watch(&self) -> &Watch {
        &self.watch
    }

    fn connection(&self) -> Option<&Admin> {
        self.state.session()?.connection()
    }

    fn stand_by(&mut self, pause: Duration) -> NoSession {
        self.state = State::Waiting(Instant::now() + pause);
        NoSession::Standby { pid: None }
    }

    fn on_fenced(&mut self, error: Error) {
        if let State::Active(session) = &mut self.state {
            session.on_fenced(error);
        }
    }

    fn is_finished(&self) -> bool {
        let is_sent = self.settings.driver.policy() == Policy::SendBackfill && self.is_backfill_sent();
        let is_at_end = self.end.is_some_and(|end| self.memory.delivered_lsn() >= end);
        self.is_done || is_sent || (self.state.session().is_some_and(SlotSession::is_reading) && is_at_end)
    }

    fn on_caught_up(&mut self) -> bool {
        let State::Active(session) = &mut self.state else { return false };
        let Some(unblock) = session.on_caught_up(&self.memory) else { return false };
        self.connect(Some(unblock));
        true
    }

    /// A command has no further session, and finishes its backfill when it closes the source.
    fn has_sent_backfill(&self) -> bool {
        self.settings.driver.policy() != Policy::SendBackfill && self.is_backfill_sent()
    }

    fn finish_backfill(&mut self) {
        if let State::Active(session) = &mut self.state {
            session.finish_backfill();
        }
    }

    fn not_ready(&self) -> Option<(NotReady, String)> {
        let session = self.state.session()?;
        // After a decoding failure, the server can take long to reach the same WAL again.
        let problem =
            self.settings.server.stray_address().or_else(|| self.memory.decoding_failure.repeated());
        problem.map(|problem| (NotReady::Postgres, problem)).or_else(|| session.not_ready())
    }

    fn lag(&self) -> Option<Duration> {
        Some(self.state.session()?.lag.at(Instant::now(), SystemTime::now()))
    }

    async fn close(self, last: Option<Watermark>, limit: Duration) -> Option<Lsn> {
        let State::Active(session) = self.state else { return None };
        Box::pin(session.close(last, limit)).await
    }
}
