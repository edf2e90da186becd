//! Decides how one event counts, from its evidence alone and without I/O.
//!
//! If the inbox has the event's id, its record decides. Otherwise the event is missing only if nothing else explains its
//! absence: it was not withdrawn, the relay no longer has it, and the inbox cannot have handled and pruned it.
//!
//! The last question compares the time at which the event was sent with the oldest time that the inbox remembers. Nothing
//! records when an event was sent, so [`Times`] estimates it.

#[cfg(test)]
mod history;
#[cfg(test)]
mod tests;

use super::reason::Reason;
use crate::evidence::scan::{Age, Standing};
use crate::inbox::{InboxState, Retained};
use crate::states::State;

const SECOND_US: i64 = 1_000_000;
/// How far the clocks of two servers may have differed in the past, beyond the difference that is measured now.
const DRIFT_US: i64 = 300 * SECOND_US;
/// An application sets the event time. Without a zone it may be a local time, which is up to 14 hours ahead of UTC.
const EVENT_TIME_MARGIN_US: i64 = 15 * 3600 * SECOND_US;

/// How an event counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The consumer is not to get it.
    Unexpected,
    Handled,
    /// The relay or the inbox can still deliver it.
    Waiting(Reason),
    /// It counts as waiting, but nothing proves that its message still exists.
    Unconfirmed(Reason),
    Missing,
    Unknown(Reason),
}

impl Verdict {
    /// Whether the event passes.
    pub(crate) fn is_accounted_for(self) -> bool {
        matches!(self, Self::Unexpected | Self::Handled | Self::Waiting(_))
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Evidence {
    pub(crate) age: Age,
    /// The measured difference between the clocks of the outbox and of the inbox.
    pub(crate) skew_us: i64,
    pub(crate) record: Record,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Record {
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
pub(crate) struct Absent {
    /// The state in `find`.
    pub(crate) state: State,
    pub(crate) standing: Standing,
    /// The quarantine table has a row for the event.
    pub(crate) is_stored: bool,
    /// That row has only messages for other routes, so the one for this consumer may have been sent.
    pub(crate) is_stored_for_others: bool,
    /// The current configuration gives the event messages that this consumer does not get, and can map its first message.
    pub(crate) has_other_messages: bool,
    /// The relay will still send the event, although it has not stored it.
    pub(crate) is_outstanding: bool,
    /// The application has cancelled it before its due time.
    pub(crate) is_cancelled: bool,
    pub(crate) has_id: bool,
    /// `outbox.only` is set.
    pub(crate) has_filter: bool,
    /// The row may have had other values when the relay read it.
    pub(crate) may_have_changed: bool,
    pub(crate) due_us: Option<i64>,
    pub(crate) now_us: i64,
    /// `None` if the inbox cannot have pruned anything.
    pub(crate) retained: Option<Retained>,
}

/// Three estimates of when the event was sent, from the most cautious to the most likely. They are on the inbox's clock, and
/// `None` if the row has no such time.
///
/// A row's age comes from the best of the times in [`Age`]. The measured skew has no sign, so it is always subtracted.
#[expect(clippy::struct_field_names, reason = "the suffix is the unit")]
struct Times {
    /// The row was not written before this time, even if its event time is a local time. No event is sent earlier.
    written_us: Option<i64>,
    /// The same, or the due time if that is later. An operator can send a timer before it is due, which leaves no lasting trace.
    unless_early_us: Option<i64>,
    /// When the event was sent if it was not early and its event time is right. If the inbox does not remember this time,
    /// the event's absence is normal.
    likely_us: Option<i64>,
}

impl Times {
    fn estimate(evidence: &Evidence, due_us: Option<i64>) -> Self {
        let Age { inserted_us, committed_us, event_us } = evidence.age;
        let recorded_us = inserted_us.or(committed_us);
        let written_us = recorded_us.or(event_us.map(|us| us - EVENT_TIME_MARGIN_US));
        let at_inbox = |time_us: Option<i64>| time_us.map(|us| us.saturating_sub(evidence.skew_us));
        Self {
            written_us: at_inbox(written_us),
            unless_early_us: at_inbox(written_us.max(due_us)),
            likely_us: at_inbox(recorded_us.or(event_us).max(due_us)),
        }
    }
}

pub(crate) fn judge(evidence: &Evidence) -> Verdict {
    match evidence.record {
        Record::Present { state, completed_us, has_other_body } => {
            let written_us = Times::estimate(evidence, None).written_us;
            let is_earlier =
                completed_us.zip(written_us).is_some_and(|(done, written)| done + SECOND_US < written);
            // Neither fact suffices, because a row or a setting can change, and a clock can be set. Together they need no
            // margin for drift, which would hide an id that is reused within minutes.
            judge_present(state, is_earlier && has_other_body)
        }
        Record::Absent(event) => judge_absent(&event, &Times::estimate(evidence, event.due_us)),
    }
}

fn judge_present(state: InboxState, is_other_message: bool) -> Verdict {
    match state {
        InboxState::Completed if is_other_message => Verdict::Unknown(Reason::ReusedId),
        InboxState::Completed => Verdict::Handled,
        InboxState::Deferred => Verdict::Waiting(Reason::Deferred),
        InboxState::Mismatch => Verdict::Unconfirmed(Reason::Mismatch),
        InboxState::Failed => Verdict::Unconfirmed(Reason::Failed),
        InboxState::Begun => Verdict::Unconfirmed(Reason::InProgress),
    }
}

fn judge_absent(event: &Absent, times: &Times) -> Verdict {
    let stored = |reason| {
        if event.is_stored_for_others {
            Verdict::Unconfirmed(Reason::StoredForOthers)
        } else {
            Verdict::Waiting(reason)
        }
    };
    let unread = |reason| {
        if event.is_outstanding {
            Verdict::Waiting(reason)
        } else {
            Verdict::Unconfirmed(Reason::PendingOrSent)
        }
    };
    match (event.state, event.standing) {
        (State::Filtered, _) if event.may_have_changed && !event.is_cancelled => {
            Verdict::Unknown(Reason::FilteredSinceUpdate)
        }
        // The operator has discarded only the stored messages. Without other routes, these just have an outdated routing key.
        (State::Discarded, _) if event.is_stored_for_others && event.has_other_messages => {
            Verdict::Unknown(Reason::DiscardedForOthers)
        }
        (State::Cancelled | State::Discarded | State::Filtered, _) => Verdict::Unexpected,
        // `find` cannot say whether such an event was sent in spite of its cancellation.
        (State::Unknown, _) if event.is_cancelled || event.is_stored => Verdict::Unexpected,
        (State::Waiting, _) => stored(Reason::Spilled),
        (State::Scheduled, _) if event.is_stored => stored(Reason::Scheduled),
        (State::Scheduled, _) => unread(Reason::Scheduled),
        (State::Quarantined, _) => stored(Reason::Quarantined),
        (State::Pending, _) | (State::Unknown, Standing::Ahead) => unread(Reason::Pending),
        (State::Delivered | State::Unknown, _) => {
            doubt_about_loss(event, times).map_or(Verdict::Missing, Verdict::Unknown)
        }
    }
}

/// Why an event that neither the relay nor the inbox has may not be lost. A stored row proves that the relay has read the event.
fn doubt_about_loss(event: &Absent, times: &Times) -> Option<Reason> {
    let may_be_pruned = |sent_us| event.retained.is_some_and(|retained| may_be_pruned(retained, sent_us));
    let with_drift = |time_us: Option<i64>| time_us.map(|us| us.saturating_sub(DRIFT_US));
    let is_due = event.due_us.is_none_or(|due_us| due_us <= event.now_us);
    match (event.standing, event.is_stored) {
        (Standing::Older, false) => Some(Reason::OlderThanRelay),
        _ if may_be_pruned(times.likely_us) => Some(Reason::PossiblyPruned),
        _ if !event.has_id => Some(Reason::WithoutId),
        (Standing::Updated, false) if event.has_filter => Some(Reason::FilteredBeforeUpdate),
        (_, false) if !is_due => Some(Reason::NotDue),
        _ if may_be_pruned(with_drift(times.unless_early_us)) => Some(Reason::ProbablyLost),
        // Timers are often older than a young inbox, so this doubt also needs a sign that anything has been pruned.
        _ if may_be_pruned(with_drift(times.written_us)) && may_be_pruned(None) => {
            Some(Reason::ProbablyLostTimer)
        }
        _ => None,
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
