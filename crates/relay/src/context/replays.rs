//! Counts the outcomes of replayed events, and knows which replays are cancelled.
//!
//! The `replay` command reads the counts from the database. A replayed event holds the slot back until its count is
//! committed, so the counts are complete once the slot has passed the replay. An unrelated event can hold the slot back, so
//! they are also complete once the relay has handled every event.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use crate::ack::PendingAck;

/// What the relay has done for one replay since its last report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplayProgress {
    /// The replay's id.
    pub id: i64,
    /// Events that the relay has finished with, whatever their outcome.
    pub done: u64,
    /// Events for which no queue was bound.
    pub unrouted: u64,
    /// Events that this session has read from the stream and has delivered, dropped or stored. Unlike the other counts, this is
    /// a total, so a repeated task or a restart cannot make it too high.
    pub handled: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Replays {
    /// The replayed events in the buffer.
    buffered: usize,
    /// [`ReplayProgress::handled`] for each replay.
    handled: BTreeMap<i64, u64>,
    progress: BTreeMap<i64, ReplayProgress>,
    acks: Vec<PendingAck>,
    cancelled: Vec<RangeInclusive<i64>>,
}

impl Replays {
    pub(crate) fn on_buffered(&mut self) {
        self.buffered += 1;
    }

    pub(crate) fn on_unbuffered(&mut self, id: i64) {
        self.buffered -= 1;
        let handled = self.handled.entry(id).or_default();
        *handled += 1;
        let handled = *handled;
        self.entry(id).handled = handled;
    }

    /// Whether a replayed event is in the buffer.
    pub(crate) fn is_active(&self) -> bool {
        self.buffered > 0
    }

    pub(crate) fn count_done(&mut self, id: i64, ack: Option<PendingAck>) {
        self.entry(id).done += 1;
        self.acks.extend(ack);
    }

    pub(crate) fn count_unrouted(&mut self, id: i64) {
        self.entry(id).unrouted += 1;
    }

    pub(crate) fn has_progress(&self) -> bool {
        !self.progress.is_empty()
    }

    /// Removes the counts, and the acknowledgements that wait for their commit.
    pub(crate) fn take_progress(&mut self) -> (Vec<ReplayProgress>, Vec<PendingAck>) {
        (std::mem::take(&mut self.progress).into_values().collect(), std::mem::take(&mut self.acks))
    }

    /// Adds to the ids of the cancelled replays, and returns whether any of them is new.
    pub(crate) fn cancel(&mut self, mut ids: Vec<RangeInclusive<i64>>) -> bool {
        ids.retain(|ids| !self.cancelled.contains(ids));
        self.cancelled.extend_from_slice(&ids);
        !ids.is_empty()
    }

    /// Whether an event of this replay must be dropped. A live event has no replay.
    pub(crate) fn is_cancelled(&self, replay: Option<i64>) -> bool {
        replay.is_some_and(|id| self.cancelled.iter().any(|ids| ids.contains(&id)))
    }

    fn entry(&mut self, id: i64) -> &mut ReplayProgress {
        self.progress.entry(id).or_insert(ReplayProgress { id, ..ReplayProgress::default() })
    }
}
