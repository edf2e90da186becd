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
use crate::outage::{NOT_ALLOWED, Outage, OutageKind};
use crate::protocol::decode::ServerFrame;
use crate::protocol::encode::Frames;
use crate::protocol::handshake::OpenConnection;
use crate::protocol::socket::{AmqpSocket, IoProgress};
use crate::settings::Settings;

/// How often timeouts are checked and missing channels are opened.
const TICK: Duration = Duration::from_millis(100);
/// How long to wait for `connection.close-ok`.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait after a failed write for a `connection.close` that explains it.
const CLOSE_REASON_TIMEOUT: Duration = Duration::from_secs(1);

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
    cluster_name: String,
    socket: AmqpSocket,
    heartbeat: Option<Duration>,
    read_at: Instant,
    wrote_at: Instant,
    clock: Clock,
    ticks: Interval,
    channels: Channels,
    /// Whether any window finished while the connection stayed open, which shows that it worked.
    pub(crate) published_anything: bool,
    /// Whether the broker closed the connection instead of opening another channel.
    pub(crate) hit_channel_limit: bool,
}

impl<'a> Session<'a> {
    /// Opens a channel for each lane.
    pub(crate) async fn open(
        connection: OpenConnection,
        number: SessionNumber,
        settings: &'a Settings,
        extra_lanes: usize,
        events: &'a UnboundedSender<SessionEvent>,
    ) -> Result<Self, Outage> {
        let OpenConnection { socket, channel_max, heartbeat, peer, version, cluster_name } = connection;
        let channels = Channels::new(settings.lanes, channel_max, socket.frame_max, settings.confirm_timeout)
            .with_extra_lanes(extra_lanes);
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let now = Instant::now();
        let mut session = Self {
            number,
            events,
            peer,
            version,
            cluster_name,
            socket,
            heartbeat,
            exchange: &settings.exchange,
            read_at: now,
            wrote_at: now,
            clock: Clock::start(),
            ticks,
            channels,
            published_anything: false,
            hit_channel_limit: false,
        };
        while !session.channels.are_open() {
            let step = select! {
                biased;
                progress = session.socket.transfer() => session.on_io(progress),
                _ = session.ticks.tick() => session.tick(),
            };
            if let Err(Lost { mut outage, .. }) = step {
                if session.hit_channel_limit {
                    outage = outage.with_channel_hint(settings.lanes);
                }
                return Err(outage);
            }
        }
        Ok(session)
    }

    /// Publishes until the publisher is closed. If the connection is lost, every window in flight receives its
    /// final result before the outage is returned.
    pub(crate) async fn run(&mut self, windows: &mut UnboundedReceiver<SessionWindow>) -> Result<(), Outage> {
        self.report_ready();
        loop {
            if !self.clock.is_paused() {
                self.socket.drop_written();
                self.channels.write(self.clock.now(), &mut self.socket.out);
                self.report_results();
            }
            let ended = select! {
                // Read before checking timeouts, so that a confirm that has arrived is never considered late.
                biased;
                progress = self.socket.transfer() => self.on_io(progress),
                window = windows.recv() => {
                    let Some(window) = window else {
                        self.close_connection().await;
                        return Ok(());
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
                self.channels.end(&end);
                self.report_results();
                return Err(outage);
            }
        }
    }

    /// Queues a window, unless it was built for an earlier connection. The relay has already rescheduled
    /// those.
    fn enqueue(&mut self, SessionWindow { session, window }: SessionWindow) {
        if session == self.number {
            self.channels.publish(window);
        }
    }

    /// Handles the outcome of one round of socket I/O.
    fn on_io(&mut self, progress: std::io::Result<IoProgress>) -> Result<(), Lost> {
        let IoProgress { read, wrote } = progress.map_err(|error| match error.kind() {
            std::io::ErrorKind::UnexpectedEof => self.lost(OutageKind::Broken, "it was closed"),
            _ => self.lost(OutageKind::Broken, &error.to_string()),
        })?;
        if wrote {
            self.wrote_at = Instant::now();
            self.channels.on_write(self.clock.now(), self.socket.total_written());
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
        // Replies are collected separately, because a decoded frame borrows the socket.
        let mut replies = Frames::default();
        let ended = loop {
            match self.socket.next() {
                Ok(Some((0, frame))) => match frame {
                    ServerFrame::Blocked { reason } => {
                        self.clock.pause(Instant::now());
                        self.report_state(State::Blocked { reason });
                    }
                    ServerFrame::Unblocked => {
                        self.clock.resume(Instant::now());
                        self.report_ready();
                    }
                    ServerFrame::Closed { code, text } => {
                        self.hit_channel_limit = code == NOT_ALLOWED && !self.channels.are_open();
                        replies.close_ok(0);
                        let lost = self.lost(OutageKind::Closed, &format!("{code} {text}"));
                        break Err(Lost { end: connection_end(code, text), ..lost });
                    }
                    _ => {}
                },
                Ok(Some((_, ServerFrame::ChannelClosed { code, text })))
                    if needs_new_connection(code, &text, self.exchange, now) =>
                {
                    break Err(self.lost(OutageKind::Closed, &format!("{code} {text}")));
                }
                Ok(Some((channel, frame))) => self.channels.on_frame(now, channel, frame, &mut replies),
                Ok(None) => break Ok(()),
                Err(malformed) => break Err(self.lost(OutageKind::Broken, &malformed.to_string())),
            }
        };
        self.socket.drop_parsed();
        self.socket.out.bytes.extend(replies.bytes);
        ended
    }

    /// Checks timeouts and sends heartbeats.
    fn tick(&mut self) -> Result<(), Lost> {
        if self.socket.write_failed_for(CLOSE_REASON_TIMEOUT) {
            return Err(self.lost(OutageKind::Broken, "it was closed"));
        }
        if let Some(heartbeat) = self.heartbeat {
            if self.read_at.elapsed() > heartbeat * 2 {
                let why =
                    format!("no data or heartbeat was received for {} s", self.read_at.elapsed().as_secs());
                return Err(self.lost(OutageKind::Silent, &why));
            }
            if self.wrote_at.elapsed() >= heartbeat / 2 && self.socket.unwritten() == 0 {
                self.socket.out.heartbeat();
            }
        }
        if self.clock.is_paused() {
            return Ok(());
        }
        match self.channels.check_timeouts(self.clock.now(), &mut self.socket.out) {
            Some(outage) => Err(Lost { outage, end: WindowEnd::Disconnected }),
            None => Ok(()),
        }
    }

    fn lost(&self, kind: OutageKind, why: &str) -> Lost {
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
        self.report_state(State::Ready {
            limits: BrokerLimits { frame_max },
            version: self.version.clone(),
            cluster_name: self.cluster_name.clone(),
        });
    }

    fn report_state(&self, state: State) {
        self.report(Event::State(state));
    }

    fn report_results(&mut self) {
        while let Some(result) = self.channels.next_result() {
            self.published_anything |=
                matches!(result.end, WindowEnd::Complete | WindowEnd::ChannelClosed { .. });
            self.report(Event::Answer(result));
        }
    }

    fn report(&self, event: Event) {
        // Sending fails only if the publisher was dropped, which also aborts this task.
        let _ = self.events.send(SessionEvent { session: self.number, event });
    }
}
