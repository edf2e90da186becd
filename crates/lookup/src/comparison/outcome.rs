//! Adds up the verdicts of a comparison, and keeps the events that the report shows.

use std::collections::BTreeSet;

use serde::Serialize;

use super::expected::Candidate;
use super::holding::Holding;
use super::missing::Missing;
use super::reason::{Counts, Reason};
use super::verdict::Verdict;
use crate::states::Event;

/// The report names at most this many exchanges. A template can make one for each event.
const EXCHANGES_MAX: usize = 10;

/// The result of a comparison.
#[derive(Default)]
pub struct Outcome {
    pub handled: u64,
    pub waiting: Counts,
    pub unknown: Counts,
    /// The waiting and unknown events that do not pass.
    pub unproven: Counts,
    /// The first of them, up to `--limit`.
    pub unproven_events: Vec<Unproven>,
    pub missing: Missing,
    pub(crate) holding: Holding,
    /// The latest missing events, up to `--limit`.
    pub shown: Vec<Shown>,
    /// The exchanges of the missing events, other than the one to which the queue is presumably bound.
    pub other_exchanges: BTreeSet<String>,
    pub left_out: Option<LeftOut>,
    /// The values of `--id` that have selected no row.
    pub absent_ids: Vec<String>,
    /// The time of the latest pruned event, if that is within the period.
    pub pruned_until: Option<String>,
    /// Why the comparison as a whole proves nothing.
    pub doubts: Vec<String>,
}

/// An element of `unproven_events` in the output of `--json`.
#[derive(Serialize)]
pub struct Unproven {
    pub id: Option<String>,
    pub message_id: Option<String>,
    pub reason: Reason,
}

/// A missing event that the report shows.
pub struct Shown {
    pub event: Event,
    /// Its value for `--id`.
    pub id: String,
}

/// A message that the consumer has received, although the options leave it out.
pub struct LeftOut {
    pub message_id: String,
    pub event_type: Option<String>,
    /// Describes its exchange and routing key.
    pub route: Option<String>,
}

impl Outcome {
    /// Counts an event, unless it is missing. The repair needs more facts about such an event, so the caller adds it to
    /// [`Self::missing`].
    pub fn count(&mut self, Candidate { row, expected }: &Candidate, verdict: Verdict, limit: usize) {
        self.holding.add(row, verdict);
        let (counts, reason) = match verdict {
            Verdict::Handled => return self.handled += 1,
            Verdict::Missing | Verdict::Unexpected => return,
            Verdict::Waiting(reason) | Verdict::Unconfirmed(reason) => (&mut self.waiting, reason),
            Verdict::Unknown(reason) => (&mut self.unknown, reason),
        };
        counts.add(reason);
        if !verdict.is_accounted_for() {
            self.unproven.add(reason);
            if self.unproven_events.len() < limit {
                let message_id = expected.messages.first().map(|message| message.id.clone());
                self.unproven_events.push(Unproven { id: row.id.clone(), message_id, reason });
            }
        }
    }

    pub(crate) fn note_exchange(&mut self, other_exchange: Option<&str>) {
        if self.other_exchanges.len() < EXCHANGES_MAX {
            self.other_exchanges.extend(other_exchange.map(str::to_owned));
        }
    }

    /// Keeps only the latest `limit` events in [`Self::shown`].
    pub(crate) fn keep_latest(&mut self, limit: usize) {
        self.shown.sort_by(|one, other| one.event.time.cmp(&other.event.time));
        self.shown.drain(..self.shown.len().saturating_sub(limit));
    }
}
