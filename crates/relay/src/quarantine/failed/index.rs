//! An in-memory index of the quarantine table. It is loaded before a session reads its first frame.
//!
//! It answers two questions about each event. If the slot is resending an event that already has a row, the
//! event is neither published nor stored again. If its aggregate has an earlier undelivered row of scope
//! `key`, the event must be quarantined behind it. A parked aggregate takes at most 100 bytes.

use std::collections::{HashMap, VecDeque};

use crate::message::{AggregateHash, AggregateKey};
use crate::pgoutput::{Lsn, Position};
use crate::quarantine::row::{ParkedAggregate, PositionPage};

/// Stored positions are loaded in pages of this size, which bounds their memory.
pub(crate) const PAGE_POSITIONS: usize = 4096;

#[derive(Debug, Default)]
pub(crate) struct QuarantineIndex {
    loaded: bool,
    keys: HashMap<AggregateHash, Entry>,
    /// The rest of the current page: positions that have a row and that the slot will send again.
    stored: VecDeque<Position>,
    /// The highest position loaded so far.
    last: Position,
    /// There are no further pages.
    complete: bool,
    /// The number of rows that are parked or released.
    pub(crate) undelivered: u64,
}

/// An aggregate's first undelivered position and whether it is being retried. They are packed into 12 bytes,
/// because there may be millions.
#[derive(Clone, Copy, Debug)]
struct Entry([u32; 3]);

const RELEASING: u32 = 1 << 31;

impl Entry {
    fn new(first: Position, releasing: bool) -> Entry {
        let Lsn(lsn) = first.commit_lsn;
        #[expect(clippy::cast_possible_truncation, reason = "splits the LSN into two halves")]
        let (high, low) = ((lsn >> 32) as u32, lsn as u32);
        Entry([high, low, first.index.min(RELEASING - 1) | if releasing { RELEASING } else { 0 }])
    }

    fn first(self) -> Position {
        let Entry([high, low, index]) = self;
        Position { commit_lsn: Lsn(u64::from(high) << 32 | u64::from(low)), index: index & !RELEASING }
    }

    fn is_releasing(self) -> bool {
        self.0[2] & RELEASING != 0
    }
}

impl QuarantineIndex {
    pub(crate) fn load(&mut self, parked: &[ParkedAggregate], undelivered: u64, page: PositionPage) {
        self.keys = HashMap::with_capacity(parked.len());
        self.keys.extend(
            parked.iter().map(|aggregate| (aggregate.key, Entry::new(aggregate.first, aggregate.releasing))),
        );
        self.undelivered = undelivered;
        self.loaded = true;
        self.add_page(page);
    }

    pub(crate) fn add_page(&mut self, page: PositionPage) {
        self.last = page.positions.last().copied().unwrap_or(self.last);
        self.complete = page.complete;
        self.stored = page.positions.into();
    }

    pub(crate) fn is_loaded(&self) -> bool {
        self.loaded
    }

    /// Whether [`Self::was_stored`] can answer for the next event.
    pub(crate) fn covers_next_event(&self) -> bool {
        self.loaded && self.next_page_start().is_none()
    }

    /// If another page is needed, the position after which it starts.
    pub(crate) fn next_page_start(&self) -> Option<Position> {
        (self.loaded && !self.complete && self.stored.is_empty()).then_some(self.last)
    }

    /// Whether the event at `position` already has a row. Positions must be passed in stream order.
    pub(crate) fn was_stored(&mut self, position: Position) -> bool {
        while let Some(stored) = self.stored.front().copied()
            && stored <= position
        {
            self.stored.pop_front();
            if stored == position {
                return true;
            }
        }
        false
    }

    /// Whether an event must be quarantined because its aggregate is parked.
    pub(crate) fn blocks(&self, key: Option<&AggregateKey>, position: Position) -> bool {
        let Some(key) = key.filter(|_| !self.keys.is_empty()) else { return false };
        self.keys.get(&AggregateHash::of(key)).is_some_and(|entry| position >= entry.first())
    }

    /// Whether the aggregate has undelivered rows of scope `key`.
    pub(crate) fn contains(&self, key: &AggregateKey) -> bool {
        !self.keys.is_empty() && self.keys.contains_key(&AggregateHash::of(key))
    }

    /// Parks the aggregate from position `first` on.
    pub(crate) fn park(&mut self, key: AggregateHash, first: Position) {
        self.keys.entry(key).or_insert(Entry::new(first, false));
    }

    /// Whether the aggregate's rows are being retried.
    pub(crate) fn is_releasing(&self, key: AggregateHash) -> bool {
        self.keys.get(&key).is_some_and(|entry| entry.is_releasing())
    }

    pub(crate) fn set_releasing(&mut self, keys: impl IntoIterator<Item = AggregateHash>, releasing: bool) {
        for key in keys {
            if let Some(entry) = self.keys.get_mut(&key) {
                *entry = Entry::new(entry.first(), releasing);
            }
        }
    }

    /// Lets the aggregate's events be published again.
    pub(crate) fn unpark(&mut self, key: AggregateHash) {
        self.keys.remove(&key);
        if self.keys.is_empty() {
            self.keys.shrink_to_fit();
        }
    }

    /// Unparks the aggregates for which `keep` returns false.
    pub(crate) fn retain(&mut self, mut keep: impl FnMut(AggregateHash) -> bool) {
        self.keys.retain(|key, _| keep(*key));
    }

    /// The number of parked aggregates.
    pub(crate) fn len(&self) -> usize {
        self.keys.len()
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        // `HashMap` has one control byte per bucket.
        self.keys.capacity() * (size_of::<(AggregateHash, Entry)>() + 1)
            + self.stored.capacity() * size_of::<Position>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(lsn: u64, index: u32) -> Position {
        Position { commit_lsn: Lsn(lsn), index }
    }

    #[test]
    fn a_parked_aggregate_takes_less_than_a_hundred_bytes() {
        // 1,793 and 14,337 are just past a doubling of the hash table, which is the worst case.
        for parked in [1000u64, 1793, 14_337, 1_000_000] {
            let mut index = QuarantineIndex::default();
            let aggregate = |n: u64| {
                let mut key = [0; 16];
                key[..8].copy_from_slice(&n.wrapping_mul(0x9E37_79B9_7F4A_7C15).to_le_bytes());
                ParkedAggregate { key: AggregateHash(key), first: at(n, 1), releasing: false }
            };
            let all: Vec<_> = (0..parked).map(aggregate).collect();
            index.load(&all, parked, PositionPage { positions: Vec::new(), complete: true });
            assert!(index.memory_bytes() <= 100 * all.len(), "{} for {parked}", index.memory_bytes());
        }
    }

    #[test]
    fn packed_entries_round_trip() {
        for position in [at(0, 0), at(u64::MAX, RELEASING - 1), at(0x1_0000_0002, 7)] {
            for releasing in [false, true] {
                let entry = Entry::new(position, releasing);
                assert_eq!((entry.first(), entry.is_releasing()), (position, releasing));
            }
        }
    }

    #[test]
    fn stored_positions_are_recognized_across_pages() {
        let mut index = QuarantineIndex::default();
        assert!(!index.covers_next_event());
        index.load(&[], 2, PositionPage { positions: vec![at(5, 1), at(7, 0)], complete: false });
        assert!(!index.was_stored(at(5, 0)) && index.was_stored(at(5, 1)) && !index.was_stored(at(5, 2)));
        assert!(index.covers_next_event());
        assert!(index.was_stored(at(7, 0)));
        assert_eq!(index.next_page_start(), Some(at(7, 0)));
        index.add_page(PositionPage { positions: vec![at(9, 0)], complete: true });
        assert!(!index.was_stored(at(10, 0)) && index.covers_next_event());
    }
}
