//! A *joining*: a described consumer starts with the history while the application writes events and sets timers.
//!
//! Whatever disturbs it, the consumer must get each aggregate's events in order from the first, every timer once and not early,
//! and nothing that it is not bound for.
//!
//! An operator then makes random [`edits`] to the sections of consumers that have an inbox. The [`ledger`] checks that no event
//! which one of them is owed is lost, pruned or reordered.

pub(super) mod edits;
pub(super) mod ledger;

use std::fmt;

use self::edits::Edits;
use crate::source::Source;

/// The number of edits in a generated joining.
const EDITS: usize = 20;

/// What happens to a running `postrider consumers start`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disturbance {
    /// The active relay is killed beside a standby while the history is being sent.
    Takeover,
    /// The command is killed at that point, and repeated.
    Kill,
    /// The active relay is killed beside a standby while it pauses for the command.
    TakeoverInPause,
    /// The command is frozen until that pause has ended.
    MissedPause,
}

/// The configuration and the disturbances of a joining.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Joining {
    /// The relay's source.
    pub source: Source,
    /// The new consumer has partitions, for which the broker needs the consistent-hash plugin.
    pub has_partitions: bool,
    /// They happen in this order.
    pub disturbances: Vec<Disturbance>,
    /// They follow the start.
    pub edits: Edits,
}

impl Joining {
    /// Any 64 consecutive seeds give every combination of the source, the partitions and the disturbances.
    pub fn generate(seed: u64) -> Self {
        let has_bit = |bit: usize| (seed.wrapping_mul(27) >> bit) & 1 == 1;
        let all = [
            Disturbance::Takeover,
            Disturbance::Kill,
            Disturbance::TakeoverInPause,
            Disturbance::MissedPause,
        ];
        Self {
            source: if has_bit(0) { Source::Polling } else { Source::Wal },
            has_partitions: has_bit(1),
            disturbances: (2..).zip(all).filter(|(bit, _)| has_bit(*bit)).map(|(_, one)| one).collect(),
            edits: Edits::generate(seed, EDITS),
        }
    }
}

impl fmt::Display for Joining {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let queue = if self.has_partitions { "partitions" } else { "one queue" };
        let Self { source, disturbances, edits: Edits { seed, steps, .. }, .. } = self;
        write!(
            f,
            "a joining with {source}, {queue}, {disturbances:?} and {} edits of the seed {seed}",
            steps.len()
        )
    }
}
