//! Limits the share of the relay's buffer that a replay occupies.

use std::collections::VecDeque;

use postrider_relay::Lsn;

/// A replay uses at most one part in this many of each in-flight limit.
const SHARE: usize = 8;

/// A committed transaction of replay requests.
pub(crate) struct Batch {
    pub(crate) events: usize,
    pub(crate) bytes: usize,
    /// The number of events submitted up to the end of this batch.
    pub(crate) submitted: u64,
    /// A position after its commit.
    pub(crate) end: Lsn,
}

/// The batches that the relay has not finished.
pub(crate) struct Window {
    events_max: usize,
    bytes_max: usize,
    batches: VecDeque<Batch>,
}

impl Window {
    /// Takes the relay's in-flight limits.
    pub(crate) fn new(events: usize, bytes: usize) -> Self {
        Self { events_max: events / SHARE, bytes_max: bytes / SHARE, batches: VecDeque::new() }
    }

    /// Returns how many of the rows with these sizes may be submitted now. An empty window takes any one row.
    pub(crate) fn room_for(&self, sizes: &[usize]) -> usize {
        let events: usize = self.batches.iter().map(|batch| batch.events).sum();
        let mut bytes: usize = self.batches.iter().map(|batch| batch.bytes).sum();
        let fitting = sizes.iter().take(self.events_max.saturating_sub(events)).take_while(|size| {
            bytes = bytes.saturating_add(**size);
            bytes <= self.bytes_max
        });
        fitting.count().max(usize::from(self.batches.is_empty() && !sizes.is_empty()))
    }

    pub(crate) fn push(&mut self, batch: Batch) {
        self.batches.push_back(batch);
    }

    /// Forgets the batches that the relay has counted as done or acknowledged. Returns the number of events
    /// submitted up to the last of them. `done` is the relay's count of finished events, and `confirmed` its position.
    pub(crate) fn advance(&mut self, done: u64, confirmed: Lsn) -> Option<u64> {
        let finished =
            self.batches.iter().take_while(|batch| batch.submitted <= done || batch.end <= confirmed).count();
        self.batches.drain(..finished).next_back().map(|batch| batch.submitted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_is_bounded_by_events_and_bytes() {
        let mut window = Window::new(32, 800);
        assert_eq!(window.room_for(&[1; 10]), 4);
        assert_eq!(window.room_for(&[60, 40, 1]), 2);
        assert_eq!(window.room_for(&[5000, 1]), 1);
        window.push(Batch { events: 2, bytes: 50, submitted: 2, end: Lsn(10) });
        window.push(Batch { events: 1, bytes: 40, submitted: 3, end: Lsn(20) });
        assert_eq!((window.room_for(&[1; 10]), window.room_for(&[11])), (1, 0));
        assert_eq!(window.advance(1, Lsn(9)), None);
        assert_eq!(window.advance(2, Lsn(9)), Some(2));
        assert_eq!(window.advance(2, Lsn(20)), Some(3));
        assert_eq!(window.room_for(&[1; 10]), 4);
    }
}
