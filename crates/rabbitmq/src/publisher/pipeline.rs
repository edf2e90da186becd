//! The windows in flight on one channel.
//!
//! There is usually one. Consecutive windows of one aggregate share a channel, because RabbitMQ keeps messages
//! in order only within a channel. They stall, time out and fail together.

use std::collections::VecDeque;
use std::time::Duration;

use postrider_relay::{PublishResult, Verdict, Window, WindowEnd, WindowId};

use super::unconfirmed::UnconfirmedBatch;
use crate::protocol::encode::Frames;

#[derive(Debug)]
pub(crate) struct Pipeline {
    /// The unfinished windows, oldest first.
    batches: VecDeque<UnconfirmedBatch>,
    /// The window that was added last.
    pub(crate) last: WindowId,
    /// The delivery tag that follows the last message.
    pub(crate) next_tag: u64,
    /// Whether the windows were reported as stalled and the lane moved on to a new channel.
    pub(crate) detached: bool,
    /// Whether every message of the window that finished last was nacked.
    pub(crate) all_nacked: bool,
}

impl Pipeline {
    pub(crate) fn new(window: Window, next_tag: u64, now: Duration) -> Self {
        let batches = VecDeque::with_capacity(1);
        let mut pipeline = Self { batches, last: window.id, next_tag, detached: false, all_nacked: false };
        pipeline.push(window, now);
        pipeline
    }

    pub(crate) fn push(&mut self, window: Window, now: Duration) {
        let batch = UnconfirmedBatch::new(window, self.next_tag, now);
        (self.last, self.next_tag) = (batch.window, batch.next_tag());
        self.batches.push_back(batch);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    /// The window whose timeouts apply to the channel.
    pub(crate) fn oldest(&self) -> &UnconfirmedBatch {
        self.batches.front().expect("an empty pipeline is dropped")
    }

    /// Encodes messages in order until `out` holds `enough` bytes. Returns whether all messages are encoded.
    pub(crate) fn write(&mut self, out: &mut Frames, channel: u16, frame_max: usize, enough: usize) -> bool {
        self.batches.iter_mut().all(|batch| batch.write(out, channel, frame_max, enough))
    }

    /// See [`UnconfirmedBatch::on_write`].
    pub(crate) fn on_write(&mut self, now: Duration, offset: u64) {
        for batch in &mut self.batches {
            batch.on_write(now, offset);
        }
    }

    /// Restarts the stall timeout.
    fn on_progress(&mut self, now: Duration) {
        if let Some(oldest) = self.batches.front_mut() {
            oldest.last_progress = now;
        }
    }

    /// Records a `basic.ack` or `basic.nack`, and adds a result for each window that it finishes.
    pub(crate) fn on_confirm(
        &mut self,
        now: Duration,
        (tag, multiple): (u64, bool),
        verdict: Verdict,
        results: &mut VecDeque<PublishResult>,
    ) {
        if tag >= self.next_tag {
            return;
        }
        let oldest = self.oldest().window;
        self.batches.retain_mut(|batch| {
            let tag = if multiple { tag.min(batch.next_tag() - 1) } else { tag };
            batch.on_confirm(now, tag, multiple, verdict);
            if batch.is_complete() {
                results.push_back(batch.result(WindowEnd::Complete));
                self.all_nacked = batch.all_nacked();
            }
            !batch.is_complete()
        });
        // The time that a window spent behind its predecessor is not a stall.
        if self.batches.front().is_some_and(|batch| batch.window != oldest) {
            self.on_progress(now);
        }
    }

    /// Records a `basic.return`. If no window contains the message, all of them are in doubt.
    pub(crate) fn on_return(&mut self, now: Duration, code: u16, position: Option<&[u8]>) {
        if self.batches.len() == 1 {
            self.batches[0].on_return(now, code, position);
        } else if let Some(batch) = self.batches.iter_mut().find(|batch| batch.index_of(position).is_some()) {
            batch.on_return(now, code, position);
        } else {
            for batch in &mut self.batches {
                batch.unmatched = Some(code);
            }
        }
    }

    /// The results so far of every unfinished window.
    pub(crate) fn results(&self, end: &WindowEnd) -> impl Iterator<Item = PublishResult> {
        self.batches.iter().map(|batch| batch.result(end.clone()))
    }
}
