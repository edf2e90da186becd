//! The event loop of one connection: passes frames between the socket and the channels, and handles
//! heartbeats and flow control. No result is reported after [`Session::run`] returns.

use std::time::Duration;

use postrider_relay::{BrokerLimits, WindowEnd};
use tokio::select;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval, timeout};

use super::channels::Channels;
use super::clock::Clock;
use super::close::{connection_end, needs_new_connection};
use super::event::{Event, SessionEvent, SessionNumber, SessionWindow, State};
use crate::amqp::decode::ServerFrame;
use crate::amqp::handshake::OpenConnection;
use crate::amqp::method;
use crate::amqp::socket::{AmqpSocket, IoProgress};
use crate::outage::{Outage, OutageKind};
use crate::settings::Settings;

/// How often timeouts are checked and missing channels are opened.
const TICK: Duration = Duration::from_millis(100);
/// How long to wait for `connection.close-ok`.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait after a failed write for a `connection.close` that explains it.
const CLOSE_REASON_TIMEOUT: Duration = Duration::from_secs(1);
/// The reply code with which RabbitMQ closes a connection that exceeds the channel limit of its user or node.
const NOT_ALLOWED: u16 = 530;

/// How a session ended.
pub(crate) enum End {
    /// The publisher was closed.
    Closed,
    /// The connection was lost. Every window in flight has received its final result.
    Lost(Outage),
}

/// Why the connection ended, and the result to report for the windows in flight.
struct Lost {
    outage: Outage,
    end: WindowEnd,
}

pub(crate) struct Session<'a> {
    number: SessionNumber,
    events: &'a UnboundedSender<SessionEvent>,
    peer: String,
    exchange: &'a str,
    version: Option<String>,
    socket: AmqpSocket,
    heartbeat: Option<Duration>,
    read_at: Instant,
    wrote_at: Instant,
    clock: Clock,
    ticks: Interval,
    lanes: Channels,
    /// Whether any window finished while the connection stayed open.
    published_anything: bool,
    /// Whether the broker closed the connection instead of opening another channel.
    pub(crate) hit_channel_limit: bool,
}

impl<'a> Session<'a> {
    /// Opens a channel for each lane.
    pub(crate) async fn open(
        login: OpenConnection,
        number: SessionNumber,
        settings: &'a Settings,
        extra_lanes: usize,
        events: &'a UnboundedSender<SessionEvent>,
    ) -> Result<Self, Outage> {
        let OpenConnection { socket, channel_max, heartbeat, peer, version } = login;
        let lanes = Channels::new(settings.lanes, channel_max, socket.frame_max, settings.confirm_timeout)
            .with_extra_lanes(extra_lanes);
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let now = Instant::now();
        let clock = Clock::start();
        let mut session = Self {
            number,
            events,
            peer,
            version,
            socket,
            heartbeat,
            exchange: &settings.exchange,
            read_at: now,
            wrote_at: now,
            clock,
            ticks,
            lanes,
            published_anything: false,
            hit_channel_limit: false,
        };
        while !session.lanes.are_open() {
            let step = select! {
                biased;
                progress = session.socket.transfer() => Some(progress),
                _ = session.ticks.tick() => None,
            };
            let lost = match step {
                Some(progress) => session.on_io(progress),
                None => session.tick(),
            };
            lost.map_err(|lost| lost.outage)?;
        }
        Ok(session)
    }

    /// Whether any window finished, which shows that the connection worked.
    pub(crate) fn published_anything(&self) -> bool {
        self.published_anything
    }

    /// Publishes until the connection is gone or the publisher is closed.
    pub(crate) async fn run(&mut self, windows: &mut UnboundedReceiver<SessionWindow>) -> End {
        self.report_ready();
        loop {
            if !self.clock.is_paused() {
                self.socket.drop_written();
                self.lanes.write(self.clock.now(), &mut self.socket.out);
                self.report_results();
            }
            let ended = select! {
                // Read before checking timeouts, so that a confirm that has arrived is never considered late.
                biased;
                progress = self.socket.transfer() => self.on_io(progress),
                window = windows.recv() => {
                    let Some(window) = window else {
                        self.close_connection().await;
                        return End::Closed;
                    };
                    self.enqueue(window);
                    Ok(())
                }
                _ = self.ticks.tick() => self.tick(),
            };
            // A busy socket must not starve new windows.
            while let Ok(window) = windows.try_recv() {
                self.enqueue(window);
            }
            self.report_results();
            if let Err(Lost { outage, end }) = ended {
                self.lanes.end(&end);
                self.report_results();
                return End::Lost(outage);
            }
        }
    }

    /// Queues a window, unless it was built for an earlier connection. The relay has already rescheduled
    /// those.
    fn enqueue(&mut self, SessionWindow { session, window, predecessor }: SessionWindow) {
        if session == self.number {
            self.lanes.publish(window, predecessor);
        }
    }

    /// Handles the outcome of one round of socket I/O.
    fn on_io(&mut self, progress: std::io::Result<IoProgress>) -> Result<(), Lost> {
        let IoProgress { read, wrote } = progress.map_err(|error| {
            let why = match error.kind() {
                std::io::ErrorKind::UnexpectedEof => "it was closed".to_owned(),
                _ => error.to_string(),
            };
            self.broken(OutageKind::Broken, &why)
        })?;
        if wrote {
            self.wrote_at = Instant::now();
            self.lanes.on_write(self.clock.now());
        }
        if read {
            self.read_at = Instant::now();
            self.read_frames()?;
        }
        Ok(())
    }

    /// Handles all complete frames in the read buffer.
    fn read_frames(&mut self) -> Result<(), Lost> {
        let now = self.clock.now();
        let mut replies = std::mem::take(&mut self.socket.replies);
        let ended = loop {
            match self.socket.next() {
                Ok(Some((0, frame))) => match frame {
                    ServerFrame::Blocked { reason } => {
                        self.clock.pause();
                        self.report_state(State::Blocked { reason });
                    }
                    ServerFrame::Unblocked => {
                        self.clock.resume();
                        self.report_ready();
                    }
                    ServerFrame::Closed { code, text } => {
                        self.hit_channel_limit = code == NOT_ALLOWED && !self.lanes.are_open();
                        replies.method(0, method::CONNECTION_CLOSE_OK, |_| {});
                        let lost = self.broken(OutageKind::Closed, &format!("{code} {text}"));
                        break Err(Lost { end: connection_end(code, text), ..lost });
                    }
                    _ => {}
                },
                Ok(Some((_, ServerFrame::ChannelClosed { code, text })))
                    if needs_new_connection(code, &text, self.exchange, now) =>
                {
                    break Err(self.broken(OutageKind::Closed, &format!("{code} {text}")));
                }
                Ok(Some((channel, frame))) => self.lanes.on_frame(now, channel, frame, &mut replies),
                Ok(None) => break Ok(()),
                Err(malformed) => break Err(self.broken(OutageKind::Broken, &malformed.to_string())),
            }
        };
        self.socket.drop_parsed();
        self.socket.reply(replies);
        ended
    }

    /// Checks timeouts and sends heartbeats.
    fn tick(&mut self) -> Result<(), Lost> {
        if self.socket.write_failed_for(CLOSE_REASON_TIMEOUT) {
            return Err(self.broken(OutageKind::Broken, "it was closed"));
        }
        if let Some(heartbeat) = self.heartbeat {
            if self.read_at.elapsed() > heartbeat * 2 {
                let why =
                    format!("no data or heartbeat was received for {} s", self.read_at.elapsed().as_secs());
                return Err(self.broken(OutageKind::Silent, &why));
            }
            if self.wrote_at.elapsed() >= heartbeat / 2 && self.socket.unwritten() == 0 {
                self.socket.out.heartbeat();
            }
        }
        if self.clock.is_paused() {
            return Ok(());
        }
        match self.lanes.check_timeouts(self.clock.now(), &mut self.socket.out) {
            Some(outage) => Err(Lost { outage, end: WindowEnd::Disconnected }),
            None => Ok(()),
        }
    }

    fn broken(&self, kind: OutageKind, why: &str) -> Lost {
        let outage = Outage::new(kind, format!("keep the connection to {}: {why}", self.peer));
        Lost { outage, end: WindowEnd::Disconnected }
    }

    async fn close_connection(&mut self) {
        // A blocked connection would not read the close.
        if self.clock.is_paused() {
            return;
        }
        self.socket.out.close(0);
        let closing = async {
            while self.socket.transfer().await.is_ok() {
                while let Ok(Some((_, frame))) = self.socket.next() {
                    if frame == ServerFrame::CloseOk {
                        return;
                    }
                }
                self.socket.drop_parsed();
            }
        };
        // The result does not matter, because the socket is closed next.
        let _ = timeout(CLOSE_TIMEOUT, closing).await;
    }

    fn report_ready(&self) {
        let frame_max = u32::try_from(self.socket.frame_max).unwrap_or(u32::MAX);
        self.report_state(State::Ready { limits: BrokerLimits { frame_max }, version: self.version.clone() });
    }

    fn report_state(&self, state: State) {
        self.report(Event::State(state));
    }

    fn report_results(&mut self) {
        while let Some(answer) = self.lanes.answer() {
            self.published_anything |=
                matches!(answer.end, WindowEnd::Complete | WindowEnd::ChannelClosed { .. });
            self.report(Event::Answer(answer));
        }
    }

    fn report(&self, event: Event) {
        // Sending fails only if the publisher was dropped, which also aborts this task.
        let _ = self.events.send(SessionEvent { session: self.number, event });
    }
}
