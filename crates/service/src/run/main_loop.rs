//! The task that connects the [`Relay`] state machine to an event source, RabbitMQ and the quarantine table.
//!
//! Each iteration executes the state machine's outputs, then waits for one input or the next deadline. All
//! decisions about events are made by the state machine.

mod acknowledge;
mod broker_probe;
mod broker_record;
mod handover;
mod readiness;
mod session;
mod standby_probe;
mod successor_search;

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use futures_util::future::OptionFuture;
use postrider_config::{Config, ConfigError, build};
use postrider_postgres::{Error, FatalProblem, RelayTarget};
use postrider_rabbitmq::{Event, Publisher, State};
use postrider_relay::quarantine::task::{TaskId, TaskResult};
use postrider_relay::{Frame, Now, Output, Relay};
use postrider_terminal::signals::Signals;
use postrider_terminal::table::escape;
use tracing::{info, warn};

use self::handover::Handover;
use self::readiness::PUBLISH_EVERY;
use self::session::{OpenSession, SessionEvent, SessionState};
use self::standby_probe::StandbyProbe;
use super::log_messages;
use super::maintenance::{Maintenance, Pruning};
use super::marking::route_guard::RouteGuard;
use super::source::{EventSource, NoSession, SourceEvent};
use crate::health::{HealthState, NotReady, SlotFigures, Source};
use crate::metrics::{Metrics, Side};
use crate::traces::Traces;

/// The exit code after a second signal.
const EXIT_INTERRUPTED: i32 = 130;
/// The part of the drain timeout that is reserved for closing the connections.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(1500);
/// Limits the frames read in one iteration, so that confirms are handled promptly.
const FRAMES_PER_ITERATION: usize = 512;
/// Limits the bytes read in one iteration, because a large row takes longer to process.
const BYTES_PER_ITERATION: usize = 2 << 20;
/// The interval at which the main loop yields its thread to the status updates and the HTTP server.
const YIELD_EVERY: Duration = Duration::from_millis(50);

/// Why the main loop returned.
#[derive(Debug)]
pub enum Exit {
    /// A signal arrived or the source finished.
    Drained {
        /// The number of events that may be delivered again.
        unacknowledged: u64,
        /// Describes the delivered rows that are not marked.
        marks_left: Option<String>,
    },
    /// A problem needs an operator.
    Fatal(Box<FatalProblem>),
}

/// Owns the state machine and everything that performs I/O for it.
///
/// What ends with a session of the source is in [`OpenSession`]. All other fields last as long as the loop, but
/// [`Self::end_session`] makes the state machine discard its outstanding events and watermarks.
pub struct MainLoop<S> {
    settings: Settings,
    relay: Relay,
    source: S,
    session: SessionState,
    last_known: LastKnown,
    publisher: Publisher,
    broker: Option<State>,
    maintenance: Maintenance,
    route_guard: Option<RouteGuard>,
    standby_probe: StandbyProbe,
    handover: Handover,
    health_state: Arc<HealthState>,
    metrics: Arc<Metrics>,
    traces: Option<Traces>,
    /// Set once shutdown has begun.
    drain_deadline: Option<Instant>,
    /// The time and the readiness of the last health update.
    last_health: Option<(Instant, Result<(), NotReady>)>,
    /// The zero point of the state machine's monotonic clock.
    started: Instant,
}

/// The values from the configuration, which never change.
struct Settings {
    target: RelayTarget,
    stalled_after: Duration,
    drain_timeout: Duration,
}

/// What the sessions have found out for the health report and the log. The values outlast the end of a session.
#[derive(Default)]
struct LastKnown {
    source_identity: String,
    slot: Option<SlotFigures>,
    /// The lag, and when it was measured. A standby has none.
    lag: Option<(Duration, Instant)>,
    /// The error of the last quarantine task, if it failed.
    quarantine_error: Option<String>,
}

impl<S: EventSource> MainLoop<S> {
    /// Starts connecting to RabbitMQ. The source is not polled before [`Self::run`].
    pub fn new(
        config: &Config,
        source: S,
        health_state: Arc<HealthState>,
        metrics: Arc<Metrics>,
        pruning: Pruning,
    ) -> Result<Self, ConfigError> {
        let target = build::target(config)?;
        let publisher = build::publisher(config)?;
        let traces = Traces::start(&config.postgres.slot, &metrics);
        let standby_probe = StandbyProbe::start(config, source.watch().clone(), S::HANDS_OVER)?;
        Ok(Self {
            settings: Settings {
                target: target.clone(),
                stalled_after: config.http.stalled_after,
                drain_timeout: config.limits.drain_timeout,
            },
            relay: Relay::new(build::relay(config, traces.is_some())),
            source,
            session: SessionState::Starting,
            last_known: LastKnown::default(),
            publisher: Publisher::start_with_extra_lanes(publisher, config.rabbitmq.extra_lanes),
            broker: None,
            standby_probe,
            handover: Handover::new(config)?,
            maintenance: Maintenance::new(config, target, Arc::clone(&health_state), &metrics, pruning),
            route_guard: None,
            health_state,
            metrics,
            traces,
            drain_deadline: None,
            last_health: None,
            started: Instant::now(),
        })
    }

    /// Runs until a signal arrives, the source finishes or a fatal problem occurs.
    pub async fn run(mut self, mut signals: Signals) -> Exit {
        let mut yielded_at = Instant::now();
        loop {
            self.run_outputs();
            self.publish_health();
            if self.drain_deadline.is_none() && self.source.is_finished() {
                self.start_draining();
            }
            if self.source.has_sent_backfill() && self.relay.prepare_session_end() {
                self.source.finish_backfill();
            }
            let session = self.session.as_open();
            let caught_up = session.is_some_and(|session| session.is_cut_off) && self.relay.caught_up();
            if let Some(deadline) = self.drain_deadline
                && (caught_up || self.relay.drained() || Instant::now() >= deadline)
            {
                return Box::pin(self.close(deadline)).await;
            }
            if caught_up
                && session.is_some_and(|session| session.receipts.gate.is_idle())
                && self.source.on_caught_up()
            {
                self.end_session(SessionState::Starting);
            }
            if yielded_at.elapsed() >= YIELD_EVERY {
                tokio::task::yield_now().await;
                yielded_at = Instant::now();
            }
            if let Err(problem) = self.handle_next_input(&mut signals).await {
                self.publish_final_health(&problem.what);
                self.publisher.close(CLOSE_TIMEOUT).await;
                if let Some(traces) = self.traces {
                    traces.close(CLOSE_TIMEOUT).await;
                }
                return Exit::Fatal(problem);
            }
        }
    }

    async fn handle_next_input(&mut self, signals: &mut Signals) -> Result<(), Box<FatalProblem>> {
        self.route_guard.as_ref().map_or(Ok(()), RouteGuard::check)?;
        let accepting =
            self.session.as_open().is_none_or(OpenSession::accepts_frames) && self.relay.accepting();
        let deadlines = [self.relay.deadline().map(|mono| self.started + mono), self.drain_deadline];
        let deadline = deadlines.into_iter().flatten().fold(Instant::now() + PUBLISH_EVERY, Instant::min);
        let competes = self.update_standby_probe();
        tokio::select! {
            // The source comes after the other inputs because under load it is always ready.
            biased;
            name = signals.next() => self.on_signal(name),
            event = self.publisher.next() => self.on_broker_event(event)?,
            event = self.session.next() => match event {
                SessionEvent::ReceiptsWritten(keys) => self.relay.set_key_columns(keys),
                SessionEvent::TaskFinished(id, result) => self.on_task_result(id, result)?,
                SessionEvent::HandoverDue(why) => self.hand_over(&why),
            },
            event = self.source.next(accepting), if competes => self.on_source_event(event)?,
            () = tokio::time::sleep_until(deadline.into()) => {}
        }
        Ok(())
    }

    fn run_outputs(&mut self) {
        while let Some(output) = self.relay.next_output(self.now()) {
            match output {
                Output::Publish(window) => self.publisher.publish(window),
                Output::Task(id, task) => {
                    if let SessionState::Open(session) = &mut self.session {
                        session.quarantine.start(id, task);
                    }
                }
                Output::Check(id) => self.source.check(id),
                Output::Report(watermark) => self.acknowledge(Some(watermark)),
                Output::LeavePostgres => self.disconnect("the server is shutting down"),
                Output::Delivered(delivered) => self.metrics.delivered(&delivered),
                Output::Outcomes(outcomes) => {
                    self.health_state.events.broadcast(self.now().unix_us, &outcomes);
                }
                Output::Notice(notice) => log_messages::log_notice(&notice),
            }
        }
        self.acknowledge(None);
        if let Some(keys) = self.maintenance.marker.take_key_columns() {
            self.relay.set_key_columns(keys);
        }
        if let Some(traces) = &mut self.traces {
            traces.export(self.relay.take_traced());
        }
    }

    fn on_signal(&mut self, name: &str) {
        if self.drain_deadline.is_some() {
            warn!(signal = name, "second signal received: exiting at once");
            std::process::exit(EXIT_INTERRUPTED);
        }
        info!("{name} received: draining: reading has stopped, waiting for outstanding confirms");
        self.start_draining();
    }

    fn on_source_event(&mut self, event: SourceEvent) -> Result<(), Box<FatalProblem>> {
        match event {
            SourceEvent::Frame(frame) => self.ingest(frame),
            SourceEvent::Connected(session) => {
                self.start_session(*session);
                self.check_broker()?;
            }
            SourceEvent::Checked(id, checked, inspection) => {
                if let Some(inspection) = inspection {
                    self.last_known.slot = Some(SlotFigures::of(&inspection));
                    self.health_state.update_peers(|peers| peers.postgres = Some(inspection.server_version));
                }
                self.relay.on_slot_check(self.now(), id, checked);
            }
            SourceEvent::FenceChanged(fence) => {
                if let SessionState::Open(session) = &mut self.session {
                    session.quarantine.change_fence(fence);
                }
            }
            SourceEvent::CutOff => {
                if let SessionState::Open(session) = &mut self.session {
                    session.is_cut_off = true;
                }
                self.relay.on_stream_cut();
            }
            SourceEvent::Disconnected(cause) => {
                self.on_disconnected(cause);
                self.defer_to_other_standbys();
            }
            SourceEvent::Fatal(problem) => return Err(problem),
        }
        Ok(())
    }

    /// Passes `first` and the frames buffered behind it to the state machine, reading the clock only once.
    fn ingest(&mut self, first: Frame) {
        let now = self.now();
        let (mut first, mut bytes) = (Some(first), 0);
        for _ in 0..FRAMES_PER_ITERATION {
            let Some(frame) = first.take().or_else(|| self.source.try_next()) else { return };
            if let Frame::Begin { commit_lsn, committed_us } = frame
                && let SessionState::Open(session) = &mut self.session
            {
                session.on_begin(&mut self.relay, commit_lsn, committed_us);
            }
            if let Frame::Change(content) | Frame::Message { content, .. } = &frame {
                bytes += content.len();
            }
            if let Err(error) = self.relay.on_frame(now, frame) {
                return self.disconnect(&error.to_string());
            }
            if bytes >= BYTES_PER_ITERATION || !self.relay.accepting() {
                return;
            }
        }
    }

    fn disconnect(&mut self, why: &str) {
        let cause = self.source.disconnect(why);
        self.on_disconnected(cause);
    }

    /// Ends the session. A cause that repeats is logged and counted only once.
    fn on_disconnected(&mut self, cause: NoSession) {
        if matches!(&self.session, SessionState::Closed(previous) if *previous == cause) {
            return;
        }
        // A standby does not check the slot, and its last figures would keep an alert firing after the cause has gone.
        if matches!(cause, NoSession::Standby { .. } | NoSession::Leased) {
            self.last_known.slot = None;
        }
        match &cause {
            NoSession::Standby { pid } => {
                self.metrics.count_outage(Side::Postgres, "standby");
                info!(pid, "standby: the replication slot is active for another session");
            }
            NoSession::Leased => {
                self.metrics.count_outage(Side::Postgres, "standby");
                info!("standby: another relay has the polling lease");
            }
            NoSession::Switching(why) => info!("{why}"),
            NoSession::Recovering(why) => info!("recovery: {why}"),
            NoSession::Outage(why) => {
                self.metrics.count_outage(Side::Postgres, "outage");
                warn!("lost the connection to Postgres, reconnecting: {why}");
            }
        }
        self.end_session(SessionState::Closed(cause));
    }

    fn on_task_result(
        &mut self,
        id: TaskId,
        result: Result<TaskResult, Error>,
    ) -> Result<(), Box<FatalProblem>> {
        let result = match result {
            Ok(result) => {
                self.relay.report_outcomes(self.health_state.events.has_readers());
                self.source.on_quarantine_job();
                if self.last_known.quarantine_error.take().is_some() {
                    info!("the quarantine table is reachable again");
                }
                Some(result)
            }
            Err(Error::Stop(problem)) => return Err(problem),
            Err(error) if error.is_session_over() => {
                self.source.on_fenced(error);
                None
            }
            Err(error) => {
                let text = error.to_string();
                if self.last_known.quarantine_error.as_ref() != Some(&text) {
                    warn!("the quarantine table does not answer, retrying: {text}");
                }
                self.last_known.quarantine_error = Some(text);
                None
            }
        };
        // The state machine retries a task that has no result.
        self.relay.on_task_result(self.now(), id, result);
        Ok(())
    }

    fn on_broker_event(&mut self, event: Event) -> Result<(), Box<FatalProblem>> {
        match event {
            Event::Answer(result) => {
                // A reader of `/events` may have connected while the loop was waiting.
                self.relay.report_outcomes(self.health_state.events.has_readers());
                if let SessionState::Open(session) = &mut self.session {
                    session.successor_search.on_result(&result.end);
                }
                self.relay.on_publish_result(self.now(), &result);
            }
            Event::State(state) => {
                match &state {
                    State::Ready { limits, version, .. } => {
                        self.health_state.update_peers(|peers| peers.rabbitmq.clone_from(version));
                        info!(frame_max = limits.frame_max, "connected to RabbitMQ, publishing");
                    }
                    State::Blocked { reason } => {
                        warn!("RabbitMQ has blocked the connection (connection.blocked): {reason}");
                    }
                    State::Down(outage) => {
                        self.metrics.count_outage(Side::Broker, outage.kind.as_str());
                        let hint = log_messages::outage_hint(outage.kind);
                        // The broker's error can quote an exchange or routing key from a row.
                        let outage = escape(&outage.to_string());
                        warn!("no connection to RabbitMQ, reconnecting: failed to {outage}{hint}");
                    }
                }
                self.relay.on_broker_state(self.now(), state.broker());
                self.broker = Some(state);
                self.check_broker()?;
            }
        }
        Ok(())
    }

    fn start_draining(&mut self) {
        self.drain_deadline =
            Some(Instant::now() + self.settings.drain_timeout.saturating_sub(self.close_timeout()));
        if let SessionState::Open(session) = &mut self.session {
            session.successor_search.reset();
        }
        self.relay.drain();
    }

    /// Sends the final acknowledgement and closes both connections.
    async fn close(mut self, drain_deadline: Instant) -> Exit {
        self.run_outputs();
        // A task that is no longer polled would keep the relay's row locked.
        if let SessionState::Open(session) = &mut self.session {
            session.quarantine.cancel();
        }
        self.publish_final_health("the relay is draining");
        let snapshot = self.relay.snapshot(self.now());
        let mut unacknowledged = snapshot.unreported_events + self.relay.partly_delivered() as u64;
        if !self.relay.drained() {
            warn!(
                windows = snapshot.windows,
                unreported = unacknowledged,
                "drain timeout: not all outstanding events were confirmed and reported"
            );
        }
        let limit = self.close_timeout() + drain_deadline.saturating_duration_since(Instant::now());
        let deadline = Instant::now() + limit;
        let last = self.finish_receipts(limit / 2).await;
        if last < snapshot.reported
            && let Some(session) = self.session.as_open()
        {
            unacknowledged += session.receipts.gate.queued_rows();
        }
        let limit = deadline.saturating_duration_since(Instant::now());
        let traces = OptionFuture::from(self.traces.map(|traces| traces.close(limit)));
        let (stored, (), _) =
            tokio::join!(self.source.close(last, limit), self.publisher.close(limit), traces);
        match (last, stored) {
            (Some(last), Some(stored)) if stored >= last.lsn() => {
                let owner = if self.health_state.source() == Source::Wal { "slot" } else { "relay" };
                info!(position = %stored, "Postgres has stored the {owner}'s position");
            }
            (Some(last), _) => {
                warn!(position = %last.lsn(), "could not verify that Postgres stored the last acknowledged position");
            }
            (None, _) => {}
        }
        let marks_left = match self.session {
            SessionState::Open(session) => {
                session.maintenance.finish(deadline.saturating_duration_since(Instant::now())).await
            }
            SessionState::Starting | SessionState::Closed(_) => self.maintenance.marker.describe_last_count(),
        };
        Exit::Drained { unacknowledged, marks_left }
    }

    fn close_timeout(&self) -> Duration {
        CLOSE_TIMEOUT.min(self.settings.drain_timeout / 2)
    }

    fn now(&self) -> Now {
        let unix = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Now { mono: self.started.elapsed(), unix_us: i64::try_from(unix.as_micros()).unwrap_or(i64::MAX) }
    }

    /// Call this whenever a session or a connection to the broker begins, before the state machine's outputs are executed.
    fn check_broker(&mut self) -> Result<(), Box<FatalProblem>> {
        let (SessionState::Open(session), Some(State::Ready { cluster_name, .. })) =
            (&mut self.session, &self.broker)
        else {
            return Ok(());
        };
        // A command may reach the broker by an address such as localhost, which means another broker elsewhere.
        let admin = self.source.connection().filter(|_| S::HANDS_OVER);
        session.broker_record.check(self.settings.target.slot(), cluster_name, admin)
    }
}
