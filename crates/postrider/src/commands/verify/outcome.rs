//! Adds up the verdicts of a comparison, and keeps the events that the report shows.

use serde::Serialize;

use super::expected::Candidate;
use super::fix::MissingEvents;
use super::reason::{Counts, Reason};
use super::verdict::Verdict;
use crate::cli::Verify;
use crate::commands::find::Event;

/// The result of a comparison.
#[derive(Default)]
pub(super) struct Outcome {
    pub(super) handled: u64,
    pub(super) waiting: Counts,
    pub(super) unknown: Counts,
    /// The waiting and unknown events that do not pass `--strict`.
    pub(super) unproven: Counts,
    /// The first of them, up to `--limit`. Without `--strict`, only those that cause exit code 1.
    pub(super) unproven_events: Vec<Unproven>,
    pub(super) missing: MissingEvents,
    /// The latest missing events, up to `--limit`.
    pub(super) shown: Vec<Shown>,
    /// Why the comparison as a whole proves nothing.
    pub(super) doubts: Vec<String>,
}

/// An element of `unproven_events` in the output of `--json`.
#[derive(Serialize)]
pub(super) struct Unproven {
    pub(super) id: Option<String>,
    pub(super) message_id: Option<String>,
    pub(super) reason: Reason,
}

/// A missing event that the report shows.
pub(super) struct Shown {
    pub(super) event: Event,
    /// The number of its table.
    pub(super) table: usize,
    /// Its value for `--id`.
    pub(super) id: String,
}

impl Outcome {
    /// Counts an event, unless it is missing. The fix needs more facts about such an event, so the caller adds it to
    /// [`Self::missing`].
    pub(super) fn count(&mut self, Candidate { row, expected }: &Candidate, verdict: Verdict, args: &Verify) {
        let (counts, reason) = match verdict {
            Verdict::Handled => return self.handled += 1,
            Verdict::Missing => return,
            Verdict::Unexpected => return self.missing.avoid(row),
            Verdict::Waiting(reason) | Verdict::Unconfirmed(reason) => (&mut self.waiting, reason),
            Verdict::Unknown(reason) => (&mut self.unknown, reason),
        };
        counts.add(reason);
        self.missing.avoid(row);
        if !verdict.is_accounted_for() {
            self.unproven.add(reason);
            let causes_failure = args.strict || reason.is_probably_lost();
            if causes_failure && self.unproven_events.len() < args.limit as usize {
                let message_id = expected.messages.first().map(|message| message.id.clone());
                self.unproven_events.push(Unproven { id: row.id.clone(), message_id, reason });
            }
        }
    }

    /// Keeps only the latest `limit` events in [`Self::shown`].
    pub(super) fn keep_latest(&mut self, limit: usize) {
        self.shown.sort_by(|one, other| one.event.time.cmp(&other.event.time));
        self.shown.drain(..self.shown.len().saturating_sub(limit));
    }
}
