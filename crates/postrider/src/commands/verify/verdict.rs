//! Decides how one event counts, from its evidence alone.

use postrider_postgres::internal::operator::{Age, InboxState, Retained, Standing};

use crate::commands::find::State;

const SECOND_US: i64 = 1_000_000;
/// How far the clocks of two servers may have differed in the past, beyond the difference that is measured now.
const DRIFT_US: i64 = 300 * SECOND_US;
/// An application sets the event time. Without a zone it may be a local time, which is up to 14 hours ahead of UTC.
const EVENT_TIME_MARGIN_US: i64 = 15 * 3600 * SECOND_US;

pub(super) const PRUNED: &str = "possibly pruned from the inbox";
/// Only the margins keep such an event from being missing. It causes exit code 1 even without `--strict`.
pub(super) const PROBABLY_LOST: &str = "probably lost, or pruned by a different clock";
pub(super) const OLDER: &str = "possibly older than the relay";

/// How an event counts. The texts complete a phrase such as "3 deferred".
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The consumer is not to get it.
    Unexpected,
    Handled,
    /// The relay or the inbox can still deliver it.
    Waiting(&'static str),
    /// It counts as waiting, but nothing proves that its message still exists.
    Unconfirmed(&'static str),
    Missing,
    Unknown(&'static str),
}

impl Verdict {
    /// Whether the event passes `--strict`.
    pub(super) fn is_accounted_for(self) -> bool {
        matches!(self, Self::Unexpected | Self::Handled | Self::Waiting(_))
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Evidence {
    pub(super) age: Age,
    /// The measured difference between the clocks of the outbox and of the inbox.
    pub(super) skew_us: i64,
    pub(super) record: Record,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Record {
    /// The inbox has the event's message id.
    Present {
        state: InboxState,
        completed_us: Option<i64>,
        /// The inbox has a hash, which is not that of the event's body.
        has_other_body: bool,
    },
    Absent(Absent),
}

/// What is known about an event of which the inbox has no trace.
#[derive(Clone, Copy, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts about one row")]
pub(super) struct Absent {
    /// The state in `find`.
    pub(super) state: State,
    pub(super) standing: Standing,
    /// The quarantine table has a row for the event.
    pub(super) is_stored: bool,
    /// That row has only messages for other routes, so the one for this consumer may have been sent.
    pub(super) is_stored_for_others: bool,
    /// The relay will still send the event, although it has not stored it.
    pub(super) is_outstanding: bool,
    /// The application has cancelled it before its due time.
    pub(super) is_cancelled: bool,
    pub(super) has_id: bool,
    /// `outbox.only` is set.
    pub(super) has_filter: bool,
    /// The row may have had other values when the relay read it.
    pub(super) may_have_changed: bool,
    pub(super) due_us: Option<i64>,
    pub(super) now_us: i64,
    /// `None` if the inbox cannot have pruned anything.
    pub(super) retained: Option<Retained>,
}

pub(super) fn judge(evidence: &Evidence) -> Verdict {
    // The row was not written before this time, as the inbox's clock reads it now.
    let Age { inserted_us, committed_us, event_us } = evidence.age;
    let written_us = inserted_us.or(committed_us).or(event_us.map(|us| us - EVENT_TIME_MARGIN_US));
    let written_us = written_us.map(|us| us - evidence.skew_us);
    match evidence.record {
        // Neither fact suffices, because a row or a setting can change, and a clock can be set.
        Record::Present {
            state: InboxState::Completed,
            completed_us: Some(completed_us),
            has_other_body: true,
        } if written_us.is_some_and(|us| completed_us + SECOND_US < us) => {
            Verdict::Unknown("with the id of an earlier message")
        }
        Record::Present { state, .. } => match state {
            InboxState::Completed => Verdict::Handled,
            InboxState::Deferred => Verdict::Waiting("deferred"),
            InboxState::Mismatch => Verdict::Unconfirmed("stopped as a mismatch"),
            InboxState::Failed => Verdict::Unconfirmed("failed"),
            InboxState::Begun => Verdict::Unconfirmed("in progress"),
        },
        Record::Absent(event) => {
            let sent_us = written_us.max(event.due_us.map(|us| us.saturating_sub(evidence.skew_us)));
            let is_pruned = |sent_us| event.retained.is_some_and(|retained| may_be_pruned(retained, sent_us));
            let stated_us = inserted_us.or(committed_us).or(event_us).max(event.due_us);
            let stated_us = stated_us.map(|us| us.saturating_sub(evidence.skew_us));
            match (
                judge_absent(&event, is_pruned(stated_us)),
                is_pruned(sent_us.map(|us| us.saturating_sub(DRIFT_US))),
            ) {
                (Verdict::Missing, true) => Verdict::Unknown(PROBABLY_LOST),
                (verdict, _) => verdict,
            }
        }
    }
}

/// `sent_us` is the time at which the event was sent, if that is known.
fn may_be_pruned(Retained { oldest_us, window_from_us }: Retained, sent_us: Option<i64>) -> bool {
    match sent_us {
        Some(sent_us) => sent_us < oldest_us.min(window_from_us),
        // Pruning always leaves a row from before the window.
        None => oldest_us <= window_from_us,
    }
}

fn judge_absent(event: &Absent, may_be_pruned: bool) -> Verdict {
    let stored = |why| {
        if event.is_stored_for_others {
            Verdict::Unconfirmed("stored for other routes")
        } else {
            Verdict::Waiting(why)
        }
    };
    match (event.state, event.standing) {
        (State::Filtered, _) if event.may_have_changed && !event.is_cancelled => {
            Verdict::Unknown("possibly filtered only since an update")
        }
        (State::Cancelled | State::Discarded | State::Filtered, _) => Verdict::Unexpected,
        // `find` cannot say whether such an event was sent in spite of its cancellation.
        (State::Unknown, _) if event.is_cancelled || event.is_stored => Verdict::Unexpected,
        (State::Waiting, _) => stored("spilled"),
        (State::Scheduled, _) => stored("scheduled"),
        (State::Quarantined, _) => stored("quarantined"),
        (State::Pending, _) | (State::Unknown, Standing::Ahead) => {
            if event.is_outstanding {
                Verdict::Waiting("pending")
            } else {
                Verdict::Unconfirmed("pending or sent")
            }
        }
        (_, Standing::Older) if !event.is_stored => Verdict::Unknown(OLDER),
        _ if may_be_pruned => Verdict::Unknown(PRUNED),
        _ if !event.has_id => Verdict::Unknown("without an id"),
        _ if event.is_stored => Verdict::Missing,
        (_, Standing::Updated) if event.has_filter => Verdict::Unknown("possibly filtered before an update"),
        _ if event.due_us.is_some_and(|due_us| due_us > event.now_us) => {
            Verdict::Unknown("not due, and not stored")
        }
        _ => Verdict::Missing,
    }
}

#[cfg(test)]
mod tests;
