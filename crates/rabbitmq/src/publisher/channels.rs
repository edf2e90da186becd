//! Manages the publishing channels: takes decoded server frames, writes client frames and produces publish
//! results. It performs no I/O, and the time is passed in.
//!
//! A *lane* carries one window and its successors on one channel. A stalled channel is *detached*: its windows
//! keep waiting while the lane opens a new channel. There are never more detached channels than lanes,
//! and never more channels than the broker allows. A window produces at most two results:
//! [`WindowEnd::Stalled`] and a final one.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use postrider_relay::{PublishResult, Verdict, Window, WindowEnd, WindowId};

use super::pipeline::Pipeline;
use crate::outage::{Outage, OutageKind};
use crate::protocol::decode::ServerFrame;
use crate::protocol::encode::Frames;

/// A window without progress for this long is detached from its lane.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The shortest interval between replacing channels whose whole window was nacked. A channel remembers that a
/// quorum queue is full until the queue shrinks. If the length limit is removed instead, the channel keeps
/// nacking (seen with RabbitMQ 3.10).
const REOPEN_INTERVAL: Duration = Duration::from_millis(500);
/// How many channels per lane may wait for `channel.close-ok` before the publisher reconnects. A channel with
/// an unconfirmed message for a quorum queue without a majority does not close until the majority returns
/// (seen with RabbitMQ 3.10), so every probe of such a route would leak one.
const CLOSING_PER_LANE: usize = 8;
/// Encoding pauses when the write buffer holds this many bytes.
const UNWRITTEN_MAX: usize = 256 * 1024;

#[derive(Debug, Default)]
pub(crate) struct Channels {
    /// The current number of lanes.
    lanes: usize,
    /// The number of lanes that may still be added when windows have to wait.
    extra: usize,
    channel_max: usize,
    frame_max: usize,
    /// The timeout for confirming a window and for opening a channel.
    confirm_timeout: Duration,
    by_number: BTreeMap<u16, Channel>,
    /// Open channels that have no window in flight.
    free: Vec<u16>,
    /// The number of lanes for which `channel.open` has yet to be sent.
    without_channel: usize,
    /// When lanes started waiting for a channel, or when a channel last opened.
    opening_since: Duration,
    /// The number of bytes that the socket has accepted.
    written: u64,
    /// When a channel was last replaced because its whole window was nacked.
    reopened_at: Duration,
    /// Windows that wait for a lane.
    waiting: VecDeque<Window>,
    /// The last windows of the channels that most recently became free. Their successors can use any channel.
    finished: VecDeque<WindowId>,
    /// Channels whose window is only partly encoded.
    writing: VecDeque<u16>,
    results: VecDeque<PublishResult>,
}

#[derive(Debug)]
struct Channel {
    state: State,
    /// The delivery tag of the next message. Tags start at 1 on each channel.
    next_tag: u64,
    /// The reply code of a `basic.return` whose content header has not arrived yet.
    returning: Option<u16>,
}

#[derive(Debug)]
enum State {
    /// The request for the channel ends at this offset; see [`Frames::end`].
    Opening(u64),
    Free,
    InFlight(Pipeline),
    Closing,
}

impl Channels {
    /// Creates `wanted` lanes, or as many as the broker allows. The first call to
    /// [`check_timeouts`](Self::check_timeouts) opens their channels.
    pub(crate) fn new(wanted: usize, channel_max: u16, frame_max: usize, confirm_timeout: Duration) -> Self {
        let channel_max = usize::from(channel_max);
        let lanes = wanted.min(channel_max);
        if lanes < wanted {
            tracing::warn!(
                lanes,
                channel_max,
                "the broker allows fewer channels than rabbitmq.lanes: publishing on as many as it allows"
            );
        }
        Self { lanes, channel_max, frame_max, confirm_timeout, without_channel: lanes, ..Self::default() }
    }

    /// Allows up to `extra` more lanes, as long as each lane could still have a detached and a closing channel.
    pub(crate) fn with_extra_lanes(self, extra: usize) -> Self {
        Self { extra: extra.min((self.channel_max / 3).saturating_sub(self.lanes)), ..self }
    }

    /// Whether every lane has an open channel.
    pub(crate) fn are_open(&self) -> bool {
        self.without_channel == 0 && self.opening() == 0
    }

    /// Queues a window for the next free lane, or for the channel of its predecessor.
    pub(crate) fn publish(&mut self, window: Window) {
        self.waiting.push_back(window);
    }

    /// Takes the next publish result.
    pub(crate) fn next_result(&mut self) -> Option<PublishResult> {
        self.results.pop_front()
    }

    /// Assigns queued windows to free lanes and encodes their messages. Must not be called while the
    /// connection is blocked.
    pub(crate) fn write(&mut self, now: Duration, out: &mut Frames) {
        self.assign(now);
        self.add_lanes(now, out);
        while out.len() < UNWRITTEN_MAX
            && let Some(&number) = self.writing.front()
        {
            let frame_max = self.frame_max;
            let pipeline = self.by_number.get_mut(&number).and_then(Channel::pipeline);
            if pipeline.is_none_or(|pipeline| pipeline.write(out, number, frame_max, UNWRITTEN_MAX)) {
                self.writing.pop_front();
            }
        }
    }

    /// Gives each waiting window a channel, in order, until none is free.
    fn assign(&mut self, now: Duration) {
        while let Some(window) = self.waiting.pop_front() {
            if let Some(predecessor) = window.predecessor.filter(|id| !self.finished.contains(id)) {
                self.append(now, window, predecessor);
            } else if let Some(number) = self.free.pop() {
                let channel = self.by_number.get_mut(&number).expect("a free lane has its channel");
                channel.state = State::InFlight(Pipeline::new(window, channel.next_tag, now));
                self.writing.push_back(number);
            } else {
                self.waiting.push_front(window);
                return;
            }
        }
    }

    /// Adds a window to its predecessor's channel. If that channel has stalled or closed, the window is handed
    /// back unsent, because on another channel it could overtake.
    fn append(&mut self, now: Duration, window: Window, predecessor: WindowId) {
        for (number, channel) in &mut self.by_number {
            if let Some(pipeline) =
                channel.pipeline().filter(|pipeline| pipeline.last == predecessor && !pipeline.detached)
            {
                pipeline.push(window, now);
                self.writing.push_back(*number);
                return;
            }
        }
        self.results.push_back(PublishResult {
            window: window.id,
            verdicts: vec![Verdict::Unanswered; window.messages.len()],
            end: WindowEnd::Disconnected,
            took: Duration::ZERO,
        });
    }

    /// Adds a lane for each waiting window for which no channel is about to open.
    fn add_lanes(&mut self, now: Duration, out: &mut Frames) {
        if self.waiting.is_empty() {
            return;
        }
        let needed = self.waiting.iter().filter(|window| window.predecessor.is_none()).count();
        for _ in 0..needed.saturating_sub(self.opening() + self.without_channel).min(self.extra) {
            (self.lanes, self.extra) = (self.lanes + 1, self.extra - 1);
            self.channel_lost(now);
            self.send_opens(out);
        }
    }

    /// Records that the socket has accepted `total` bytes so far.
    ///
    /// The broker cannot answer what it has not received, so this restarts the timeouts of everything that was waiting to be
    /// written. Later traffic does not extend them.
    pub(crate) fn on_write(&mut self, now: Duration, total: u64) {
        let offset = std::mem::replace(&mut self.written, total);
        for pipeline in self.by_number.values_mut().filter_map(Channel::pipeline) {
            pipeline.on_write(now, offset);
        }
        // The timeout for opening a channel is that of the oldest request.
        let oldest_end = self.by_number.values().filter_map(Channel::request_end).min();
        if oldest_end.is_some_and(|end| offset < end) {
            self.opening_since = now;
        }
    }

    /// Handles a frame received on channel `number`, writing any reply to `out`.
    pub(crate) fn on_frame(&mut self, now: Duration, number: u16, frame: ServerFrame<'_>, out: &mut Frames) {
        let Some(channel) = self.by_number.get_mut(&number) else { return };
        match frame {
            ServerFrame::ConfirmSelectOk if matches!(channel.state, State::Opening(_)) => {
                channel.state = State::Free;
                self.free.push(number);
                self.opening_since = now;
            }
            ServerFrame::Ack { tag, multiple } | ServerFrame::Nack { tag, multiple } => {
                let Some(pipeline) = channel.pipeline() else { return };
                let is_ack = matches!(frame, ServerFrame::Ack { .. });
                let verdict = if is_ack { Verdict::Confirmed } else { Verdict::Nacked };
                pipeline.on_confirm(now, (tag, multiple), verdict, &mut self.results);
                if pipeline.is_empty() {
                    self.on_pipeline_empty(now, number, out);
                }
            }
            ServerFrame::Returned { code } => channel.returning = Some(code),
            ServerFrame::Properties { position } => {
                if let Some(code) = channel.returning.take()
                    && let Some(pipeline) = channel.pipeline()
                {
                    pipeline.on_return(now, code, position);
                }
            }
            ServerFrame::ChannelClosed { code, text } => {
                out.close_ok(number);
                if matches!(channel.state, State::Closing) {
                    // Both sides closed the channel at once. Its number stays in use until our close is
                    // answered.
                    return;
                }
                let channel = self.remove(number);
                let is_lane = match channel.state {
                    State::InFlight(pipeline) => {
                        self.results.extend(pipeline.results(&WindowEnd::ChannelClosed { code, text }));
                        !pipeline.detached
                    }
                    State::Opening(_) | State::Free | State::Closing => true,
                };
                if is_lane {
                    self.channel_lost(now);
                }
            }
            ServerFrame::ChannelCloseOk if matches!(channel.state, State::Closing) => {
                drop(self.remove(number));
            }
            // Other frames need no action on a channel.
            _ => {}
        }
    }

    /// Frees or closes a channel whose last window has finished.
    fn on_pipeline_empty(&mut self, now: Duration, number: u16, out: &mut Frames) {
        let channel = self.by_number.get_mut(&number).expect("the caller found the channel");
        let Some(&mut Pipeline { detached, all_nacked, last, next_tag, .. }) = channel.pipeline() else {
            return;
        };
        (channel.state, channel.next_tag) = (State::Free, next_tag);
        if detached {
            self.close(number, out);
        } else if all_nacked && self.should_reopen(now) {
            self.channel_lost(now);
            self.close(number, out);
        } else {
            self.free.push(number);
            self.finished.push_front(last);
            self.finished.truncate(self.lanes + self.extra);
        }
    }

    /// Detaches stalled windows, ends overdue ones and opens missing channels. Returns an outage if the
    /// connection must be replaced. Must not be called while the connection is blocked.
    pub(crate) fn check_timeouts(&mut self, now: Duration, out: &mut Frames) -> Option<Outage> {
        // Each detached channel needs a spare channel number, and another is left for one that is closing.
        let detached_max = self.lanes.min((self.channel_max - self.lanes) / 2);
        let pipelines = self.by_number.iter_mut();
        let pipelines = pipelines.filter_map(|(number, channel)| Some((*number, channel.pipeline()?)));
        let mut pipelines: Vec<_> = pipelines.collect();
        pipelines.sort_by_key(|(_, pipeline)| pipeline.oldest().window);
        let (mut detached, mut overdue, mut lost) = (0, Vec::new(), 0);
        let mut stalled = Vec::new();
        for (number, pipeline) in pipelines {
            detached += usize::from(pipeline.detached);
            if now.saturating_sub(pipeline.oldest().since) > self.confirm_timeout {
                self.results.extend(pipeline.results(&WindowEnd::Overdue));
                lost += usize::from(!pipeline.detached);
                overdue.push(number);
            } else if !pipeline.detached
                && now.saturating_sub(pipeline.oldest().last_progress) >= STALL_TIMEOUT
            {
                stalled.push(pipeline);
            }
        }
        for pipeline in stalled.into_iter().take(detached_max.saturating_sub(detached)) {
            self.results.extend(pipeline.results(&WindowEnd::Stalled));
            pipeline.detached = true;
            lost += 1;
        }
        for number in overdue {
            self.close(number, out);
        }
        for _ in 0..lost {
            self.channel_lost(now);
        }
        self.open_channels(now, out)
    }

    /// Opens channels for lanes that have none. Channels that are still closing count against the broker's
    /// limit.
    fn open_channels(&mut self, now: Duration, out: &mut Frames) -> Option<Outage> {
        let closing = self.closing();
        if closing > CLOSING_PER_LANE * self.lanes {
            let reason = format!("close {closing} channels: the broker has not closed them yet");
            return Some(Outage::new(OutageKind::Silent, reason));
        }
        if !self.are_open() && now.saturating_sub(self.opening_since) > self.confirm_timeout {
            return Some(Outage::silent("open a channel", self.confirm_timeout));
        }
        self.send_opens(out);
        None
    }

    fn send_opens(&mut self, out: &mut Frames) {
        while self.without_channel > 0
            && let Some(number) = (1..=u16::try_from(self.channel_max).unwrap_or(u16::MAX))
                .find(|number| !self.by_number.contains_key(number))
        {
            self.without_channel -= 1;
            out.open_channel(number);
            out.select_confirms(number);
            let channel = Channel { state: State::Opening(out.end()), next_tag: 1, returning: None };
            self.by_number.insert(number, channel);
        }
    }

    /// Produces a final result for every window in flight after the connection was lost.
    pub(crate) fn end(&mut self, end: &WindowEnd) {
        for channel in std::mem::take(&mut self.by_number).into_values() {
            if let State::InFlight(pipeline) = channel.state {
                self.results.extend(pipeline.results(end));
            }
        }
    }

    /// Records that a lane needs a new channel.
    fn channel_lost(&mut self, now: Duration) {
        if self.are_open() {
            self.opening_since = now;
        }
        self.without_channel += 1;
    }

    /// Decides whether to replace a channel whose whole window was nacked.
    fn should_reopen(&mut self, now: Duration) -> bool {
        let should_reopen = self.closing() == 0 && now.saturating_sub(self.reopened_at) >= REOPEN_INTERVAL;
        if should_reopen {
            self.reopened_at = now;
        }
        should_reopen
    }

    fn opening(&self) -> usize {
        self.by_number.values().filter(|channel| matches!(channel.state, State::Opening(_))).count()
    }

    fn closing(&self) -> usize {
        self.by_number.values().filter(|channel| matches!(channel.state, State::Closing)).count()
    }

    /// Closes a channel. Confirms that still arrive on it are ignored.
    fn close(&mut self, number: u16, out: &mut Frames) {
        self.writing.retain(|writing| *writing != number);
        if let Some(channel) = self.by_number.get_mut(&number) {
            channel.state = State::Closing;
            out.close(number);
        }
    }

    fn remove(&mut self, number: u16) -> Channel {
        self.writing.retain(|writing| *writing != number);
        self.free.retain(|free| *free != number);
        self.by_number.remove(&number).expect("the caller found the channel")
    }
}

impl Channel {
    /// Where the request for this channel ends, unless the broker has answered it.
    fn request_end(&self) -> Option<u64> {
        match self.state {
            State::Opening(end) => Some(end),
            State::Free | State::InFlight(_) | State::Closing => None,
        }
    }

    fn pipeline(&mut self) -> Option<&mut Pipeline> {
        match &mut self.state {
            State::InFlight(pipeline) => Some(pipeline),
            State::Opening(_) | State::Free | State::Closing => None,
        }
    }
}

#[cfg(test)]
mod tests;
