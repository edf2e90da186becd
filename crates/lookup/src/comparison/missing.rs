//! Remembers which events are missing. Only a hash of each is kept, so that a large loss needs little memory.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, RandomState};

use super::expected::Candidate;

/// The events that a repair has to send.
#[derive(Default)]
pub struct Missing {
    hasher: RandomState,
    /// The events that a replay may put into the consumer's queue.
    direct: HashSet<u64>,
    /// The events that belong to another exchange than the queue's, so that only the bindings can say whether it gets them.
    apart: HashSet<u64>,
    pub events: u64,
    /// The times of the first and the last event, in microseconds since the Unix epoch.
    pub times: Option<(i64, i64)>,
    /// An additional route has the message of one of the direct events. A replay to the queue would send another message.
    pub has_extra_route: bool,
    pub has_sequence_number: bool,
}

/// A part of the missing events.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Part {
    Direct,
    Apart,
    All,
}

impl Missing {
    /// `table` is the number of the event's table.
    pub fn add(&mut self, table: usize, Candidate { row, expected }: &Candidate, is_apart: bool) {
        let hash = self.hasher.hash_one((table, row.id.as_deref().unwrap_or_default()));
        if is_apart { &mut self.apart } else { &mut self.direct }.insert(hash);
        self.events += 1;
        if let Some(time_us) = row.time_us {
            let (first, last) = self.times.unwrap_or((time_us, time_us));
            self.times = Some((first.min(time_us), last.max(time_us)));
        }
        self.has_extra_route |= expected.has_extra_route && !is_apart;
        self.has_sequence_number |= expected.has_sequence_number;
    }

    fn sets(&self, part: Part) -> impl Iterator<Item = &HashSet<u64>> {
        let direct = (part != Part::Apart).then_some(&self.direct);
        direct.into_iter().chain((part != Part::Direct).then_some(&self.apart))
    }

    pub fn has_any(&self, part: Part) -> bool {
        self.sets(part).any(|set| !set.is_empty())
    }

    pub fn contains(&self, part: Part, table: usize, id: &str) -> bool {
        let hash = self.hasher.hash_one((table, id));
        self.sets(part).any(|set| set.contains(&hash))
    }
}
