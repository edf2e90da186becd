//! The one task around the core: it carries frames, windows, answers and reports, and decides nothing.
//!
//! Invariant: whatever waits here has an end: every turn of the loop serves signals first, then the broker,
//! then Postgres, and the core's deadline wakes it.

mod health;

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use postrider_postgres::{Error, Reason, Server, Stop, Subject};
use postrider_rabbitmq::{Event, Publisher, State};
use postrider_relay::quarantine::{Done, WorkId};
use postrider_relay::{Effect, Now, Relay, Settings};
use tracing::{error, info, warn};

use crate::config::Config;
use crate::http::health::{Board, NotReady, SlotFigures};
use crate::http::metrics::{Metrics, Side};
use crate::run::log_messages;
use crate::run::outbox_pruner::PruneLink;
use crate::run::quarantine_counts::TallyLink;
use crate::run::quarantine_worker::QuarantineLink;
use crate::run::replication::{Loss, SlotLink, Turn};
use crate::signals::Signals;
use health::PUBLISH_EVERY;

/// How a run ended.
#[derive(Debug)]
pub(crate) enum End {
    /// As asked; so many delivered events were not reported and will arrive again.
    Drained { repeat: u64 },
    /// Something that a person must mend.
    Stopped(Box<Stop>),
}

/// The transaction that comes next, which the server cannot send.
struct Unsendable {
    stop: Box<Stop>,
    /// All that came before is settled, and the log has the cure.
    is_told: bool,
}

/// The exit code of a relay that is told twice to end.
const EXIT_AT_ONCE: i32 = 130;
/// The share of the drain timeout that closing the connections may take.
const CLOSE_LIMIT: Duration = Duration::from_millis(1500);
/// Frames taken in one turn, so that answers are never far behind.
const FRAMES_PER_TURN: usize = 512;

/// The shell.
pub(crate) struct Shell {
    relay: Relay,
    publisher: Publisher,
    broker: Option<State>,
    postgres: SlotLink,
    quarantine: QuarantineLink,
    /// Why the last work on the quarantine was not done.
    quarantine_loss: Option<String>,
    prune: PruneLink,
    tally: TallyLink,
    board: Arc<Board>,
    metrics: Arc<Metrics>,
    stalled_after: Duration,
    drain_timeout: Duration,
    streaming: bool,
    unsendable: Option<Unsendable>,
    loss: Option<Loss>,
    slot: Option<SlotFigures>,
    published: Option<(Instant, Result<(), NotReady>)>,
    origin: Instant,
}

impl Shell {
    /// Nothing is connected yet; the broker's connection begins to come up.
    pub(crate) fn new(
        config: &Config,
        server: Server,
        subject: Subject,
        publisher: postrider_rabbitmq::Settings,
        relay: Settings,
        board: Arc<Board>,
        metrics: Arc<Metrics>,
    ) -> Self {
        Self {
            relay: Relay::new(relay),
            publisher: Publisher::start(publisher),
            broker: None,
            quarantine: QuarantineLink::new(server.clone(), subject.clone()),
            quarantine_loss: None,
            prune: PruneLink::new(config, server.clone(), subject.clone()),
            tally: TallyLink::new(server.clone(), subject.clone()),
            postgres: SlotLink::new(server, subject, config.postgres.report_every),
            board,
            metrics,
            stalled_after: config.http.stalled_after,
            drain_timeout: config.limits.drain_timeout,
            streaming: false,
            unsendable: None,
            loss: None,
            slot: None,
            published: None,
            origin: Instant::now(),
        }
    }

    /// Sends the rows that come before all that the slot streams, and ends.
    pub(crate) fn sending(mut self) -> Self {
        self.postgres = self.postgres.sending();
        self
    }

    /// Turns until a signal has been followed or something stops the relay.
    pub(crate) async fn run(mut self, mut signals: Signals) -> End {
        let mut ending: Option<Instant> = None;
        loop {
            self.act();
            self.publish_health();
            if ending.is_none() && self.postgres.is_all_sent() {
                ending = Some(Instant::now() + self.drain_timeout.saturating_sub(self.close_limit()));
                self.relay.drain();
            }
            let caught_up = self.unsendable.is_some() && self.relay.caught_up();
            if let Some(end_by) = ending
                && (caught_up || self.relay.drained() || Instant::now() >= end_by)
            {
                return Box::pin(self.close(end_by)).await;
            }
            if caught_up && self.postgres.is_passed() {
                info!("the slot has been moved past what the server cannot send: reading on");
                self.end_session();
                self.postgres.read_on();
            } else if let Some(next) = &mut self.unsendable
                && !next.is_told
                && caught_up
                && self.postgres.settled()
            {
                next.is_told = true;
                error!("the relay waits, and goes on once the cure is carried out: failed to {}", next.stop);
            }
            let deadline = self.deadline(ending);
            let accepting = self.relay.accepting();
            tokio::select! {
                // In the order of urgency: signals, confirms, what may stop us, new events.
                biased;
                name = signals.next() => {
                    if ending.is_some() {
                        warn!(signal = name, "second signal received: exiting at once");
                        std::process::exit(EXIT_AT_ONCE);
                    }
                    info!("{name} received: draining: reading has stopped, waiting for outstanding confirms");
                    ending = Some(Instant::now() + self.drain_timeout.saturating_sub(self.close_limit()));
                    self.relay.drain();
                }
                event = self.publisher.next() => self.broker_event(event),
                (id, done) = self.quarantine.next() => {
                    if let Some(stop) = self.quarantined(id, done) {
                        return self.stop(stop).await;
                    }
                }
                // Before the frames, which may always be there.
                () = self.prune.next() => {}
                reasons = self.tally.next() => self.board.learn(|peers| peers.quarantine = reasons),
                turn = self.postgres.next(accepting) => match self.turn(turn) {
                    // The slot will be moved behind what cannot be sent, and so behind all that came before it: that is
                    // delivered first, or in quarantine, however long it takes. And the relay stays: started anew it
                    // would only send again what came before in the same transaction. Who gets no session has sent nothing.
                    Some(stop) if stop.reason == Reason::Unsendable && self.streaming => {
                        warn!("all that came before is settled first: failed to {}", stop.what);
                        self.unsendable = Some(Unsendable { stop, is_told: false });
                        self.relay.cut_off();
                    }
                    Some(stop) => return self.stop(stop).await,
                    None => {}
                },
                () = tokio::time::sleep_until(deadline.into()) => {}
            }
        }
    }

    /// One turn at Postgres, and the frames that are there already. Something that stops the relay is returned.
    fn turn(&mut self, turn: Turn) -> Option<Box<Stop>> {
        let mut turn = turn;
        // Frames that are there already have come at the same time.
        let now = self.now();
        for _ in 0..FRAMES_PER_TURN {
            match turn {
                Turn::Frame(frame) => {
                    if let Err(error) = self.relay.ingest(now, frame) {
                        turn = self.postgres.leave(&error.to_string());
                        continue;
                    }
                }
                Turn::Connected { walsender_pid, endpoint, origin: (system_identifier, timeline) } => {
                    self.loss = None;
                    self.streaming = true;
                    self.quarantine.begin(walsender_pid);
                    self.prune.begin();
                    self.relay.originate(&system_identifier, timeline);
                    self.relay.session(self.now());
                    info!(walsender_pid, "the replication slot streams from {endpoint}");
                    return None;
                }
                Turn::Ended => {
                    if let Some(id) = self.quarantine.outlive() {
                        self.relay.quarantined(self.now(), id, None);
                    }
                    return None;
                }
                Turn::Lost(loss) => {
                    self.lost(loss);
                    return None;
                }
                Turn::Checked(id, checked, seen) => {
                    if let Some(seen) = seen {
                        self.slot = Some(SlotFigures::of(&seen));
                        self.board.learn(|peers| peers.postgres = Some(seen.server_version));
                    }
                    self.relay.checked(self.now(), id, checked);
                    return None;
                }
                Turn::Stop(stop) => return Some(stop),
            }
            if !self.relay.accepting() {
                return None;
            }
            turn = self.postgres.try_next()?;
        }
        None
    }

    /// What was outstanding is void: the next session streams it again.
    fn end_session(&mut self) {
        self.unsendable = None;
        if self.streaming {
            self.streaming = false;
            self.quarantine.end();
            self.prune.end();
            self.tally.end();
            self.relay.session(self.now());
        }
    }

    /// There is no session, and the log says why.
    fn lost(&mut self, loss: Loss) {
        self.end_session();
        if self.loss.as_ref() != Some(&loss) {
            let reason = match &loss {
                Loss::Standby { .. } => "standby",
                Loss::Outage(_) => "outage",
            };
            self.metrics.session(Side::Postgres, reason);
            match &loss {
                Loss::Standby { pid } => {
                    info!(pid, "standby: the replication slot is active for another session");
                }
                Loss::Outage(text) => warn!("lost the connection to Postgres, reconnecting: {text}"),
            }
        }
        self.loss = Some(loss);
    }

    /// Work on the quarantine has ended. Something that stops the relay is returned.
    fn quarantined(&mut self, id: WorkId, done: Result<Done, Error>) -> Option<Box<Stop>> {
        match done {
            Ok(done) => {
                self.relay.watch(self.board.events.are_watched());
                if self.quarantine_loss.take().is_some() {
                    info!("the quarantine table answers again");
                }
                self.relay.quarantined(self.now(), id, Some(done));
            }
            Err(Error::Stop(stop)) => return Some(stop),
            Err(error) if error.is_session_over() => {
                // It is done again if there is no other session.
                self.relay.quarantined(self.now(), id, None);
                self.postgres.is_over(error);
            }
            Err(error) => {
                let text = error.to_string();
                if self.quarantine_loss.as_ref() != Some(&text) {
                    warn!("the quarantine table does not answer, retrying: {text}");
                }
                self.quarantine_loss = Some(text);
                self.relay.quarantined(self.now(), id, None);
            }
        }
        None
    }

    fn broker_event(&mut self, event: Event) {
        match event {
            Event::Answer(answer) => {
                // Whoever watches since the last turn sees this answer.
                self.relay.watch(self.board.events.are_watched());
                self.relay.answer(self.now(), &answer);
            }
            Event::State(state) => {
                match &state {
                    State::Ready { limits, version } => {
                        self.board.learn(|peers| peers.rabbitmq.clone_from(version));
                        info!(frame_max = limits.frame_max, "connected to RabbitMQ, publishing");
                    }
                    State::Blocked { reason } => {
                        warn!("RabbitMQ has blocked the connection (connection.blocked): {reason}");
                    }
                    State::Down(outage) => {
                        self.metrics.session(Side::Broker, outage.kind.as_str());
                        let cure = log_messages::cure(outage.kind);
                        warn!("no connection to RabbitMQ, reconnecting: failed to {outage}{cure}");
                    }
                }
                self.relay.broker(self.now(), state.broker());
                self.broker = Some(state);
            }
        }
    }

    /// Does what the core wants done.
    fn act(&mut self) {
        while let Some(effect) = self.relay.poll(self.now()) {
            match effect {
                Effect::Publish(window) => self.publisher.publish(window),
                Effect::Quarantine(id, work) => self.quarantine.start(id, work),
                Effect::Check(id) => self.postgres.check(id),
                Effect::Report(watermark) => self.postgres.report(watermark),
                Effect::LeavePostgres => {
                    if let Turn::Lost(loss) = self.postgres.leave("the server is shutting down") {
                        self.lost(loss);
                    }
                }
                Effect::Delivered(delivered) => self.metrics.delivered(&delivered),
                Effect::Outcomes(outcomes) => self.board.events.tell(self.now().unix_us, &outcomes),
                Effect::Notice(notice) => log_messages::tell(&notice),
            }
        }
    }

    fn deadline(&self, ending: Option<Instant>) -> Instant {
        let core = self.relay.deadline().map(|mono| self.origin + mono);
        let turns = [core, ending, Some(Instant::now() + PUBLISH_EVERY)];
        turns.into_iter().flatten().min().expect("one is always there")
    }

    /// The end as asked: the last report is sent and stored, the broker is left.
    async fn close(mut self, end_by: Instant) -> End {
        self.act();
        self.publish_end("the relay is draining");
        let snapshot = self.relay.snapshot(self.now());
        let repeat = snapshot.unreported_events + self.relay.begun() as u64;
        if !self.relay.drained() {
            let windows = snapshot.windows;
            warn!(
                windows,
                unreported = repeat,
                "drain timeout: not all outstanding events were confirmed and reported"
            );
        }
        let limit = self.close_limit() + end_by.saturating_duration_since(Instant::now());
        let last = snapshot.reported;
        let (stands, ()) = tokio::join!(self.postgres.close(last, limit), self.publisher.close(limit));
        match (last, stands) {
            (Some(last), Some(stands)) if stands >= last.lsn() => {
                info!(position = %stands, "Postgres has stored the slot's position");
            }
            (Some(last), _) => {
                warn!(position = %last.lsn(), "Postgres was not seen to store the last reported position");
            }
            (None, _) => {}
        }
        End::Drained { repeat }
    }

    /// What is left of the drain timeout for closing the connections.
    fn close_limit(&self) -> Duration {
        CLOSE_LIMIT.min(self.drain_timeout / 2)
    }

    async fn stop(self, stop: Box<Stop>) -> End {
        self.publish_end(&stop.what);
        self.publisher.close(CLOSE_LIMIT).await;
        End::Stopped(stop)
    }

    fn now(&self) -> Now {
        let unix = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Now { mono: self.origin.elapsed(), unix_us: i64::try_from(unix.as_micros()).unwrap_or(i64::MAX) }
    }
}
