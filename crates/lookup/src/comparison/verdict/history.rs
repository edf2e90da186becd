//! Invents what really happened to an event, and derives the evidence that remains of it.

use fastrand::Rng;

use super::{Absent, DRIFT_US, Evidence, Record, SECOND_US};
use crate::evidence::scan::{Age, Standing};
use crate::inbox::{InboxState, Retained};
use crate::states::State;

pub(crate) const HOUR_US: i64 = 3600 * SECOND_US;
pub(crate) const DAY_US: i64 = 24 * HOUR_US;
pub(crate) const NOW_US: i64 = 20_000 * DAY_US;

/// What the relay did with the consumer's message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    /// The row did not match `outbox.only` when it was inserted.
    Filtered,
    /// The application cancelled the timer before it was due.
    Cancelled {
        is_stored: bool,
    },
    /// An operator discarded it. Its routing key may have been corrected in the configuration since.
    Discarded {
        has_old_key: bool,
    },
    /// The relay has yet to send it, and can prove that.
    Outstanding,
    /// The relay has stored it in this state.
    Stored(State),
    /// The relay never read the row, because of a gap.
    Skipped,
    Sent(Reception, Remainder),
}

/// What became of a message that the relay has sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reception {
    Lost,
    /// It is lost, and another message had its id before.
    LostWithReusedId,
    /// The inbox has noted an attempt, but has no copy that it could retry.
    LostAfter(InboxState),
    Deferred,
    Handled,
    HandledAndPruned,
}

/// What the quarantine table still has of an event after the consumer's message was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Remainder {
    Nothing,
    /// The record of a successful retry.
    Retry,
    /// The message for a later route, in this state.
    LaterRoute(State),
}

/// Where the relay's position is, relative to the row. An update or an open transaction can put a sent row ahead of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Position {
    Passed,
    NotPassed,
    /// The position proves nothing, because of a gap or a skipped range.
    Useless(Standing),
}

/// The times are those of the outbox's clock.
#[derive(Debug)]
pub(crate) struct History {
    pub(crate) fate: Fate,
    pub(crate) position: Position,
    pub(crate) written_us: i64,
    due_us: Option<i64>,
    /// When the consumer has completed the message, or would have.
    arrived_us: i64,
    /// How far the inbox's clock is ahead now.
    offset_us: i64,
    /// `outbox.only` is set.
    pub(crate) has_filter: bool,
    /// The table has had updates.
    pub(crate) is_updated: bool,
    has_id: bool,
}

impl History {
    pub(crate) fn new(rng: &mut Rng) -> Self {
        let fate = fate(rng);
        let written_us = NOW_US - duration(rng, 100 * DAY_US) - SECOND_US;
        let is_timer = matches!(fate, Fate::Cancelled { .. } | Fate::Stored(State::Scheduled)) || rng.bool();
        let latest_due_us = if rng.bool() { NOW_US } else { NOW_US + 100 * DAY_US };
        let due_us = is_timer.then(|| rng.i64(written_us..latest_due_us));
        // An operator can send a timer early.
        let on_time_us = due_us.filter(|due_us| *due_us < NOW_US && rng.bool());
        let sent_us = on_time_us.unwrap_or_else(|| written_us + duration(rng, NOW_US - written_us));
        let useless = [Standing::Other, Standing::Ahead, Standing::Older].map(Position::Useless);
        let position = match fate {
            Fate::Outstanding => pick(rng, &[Position::NotPassed, Position::Useless(Standing::Ahead)]),
            Fate::Skipped => pick(rng, &useless),
            _ if rng.u8(..4) == 0 => pick(rng, &useless),
            _ => pick(rng, &[Position::Passed, Position::Passed, Position::NotPassed]),
        };
        Self {
            fate,
            position,
            written_us,
            due_us,
            arrived_us: sent_us + duration(rng, NOW_US - sent_us),
            offset_us: duration(rng, DAY_US) * pick(rng, &[1, -1]),
            has_filter: fate == Fate::Filtered || rng.bool(),
            is_updated: rng.bool(),
            has_id: fate != Fate::Skipped || rng.bool(),
        }
    }

    pub(crate) fn is_due(&self) -> bool {
        self.due_us.is_none_or(|due_us| due_us <= NOW_US)
    }

    pub(crate) fn evidence(&self, rng: &mut Rng) -> Evidence {
        let completed = |completed_us, has_other_body| Record::Present {
            state: InboxState::Completed,
            completed_us: Some(completed_us + self.offset_us),
            has_other_body,
        };
        let open = |state| Record::Present { state, completed_us: None, has_other_body: false };
        let mut age = self.age(rng);
        let record = match self.fate {
            // The row or the configuration may have changed since.
            Fate::Sent(Reception::Handled, _) => completed(self.arrived_us, rng.bool()),
            Fate::Sent(Reception::Deferred, _) => open(InboxState::Deferred),
            Fate::Sent(Reception::LostAfter(state), _) => open(state),
            // The manual says that a reused id is noticed only some time later, in a row whose age the database has recorded.
            Fate::Sent(Reception::LostWithReusedId, _) => {
                age.committed_us = Some(self.written_us);
                let before_us = 2 * (HOUR_US + self.offset_us.abs()) + duration(rng, 30 * DAY_US);
                completed(self.written_us - before_us, true)
            }
            _ => Record::Absent(self.absent(rng)),
        };
        Evidence { age, skew_us: self.offset_us.abs(), record }
    }

    /// Each time may be unknown. The event time may be years too early, or a local time.
    fn age(&self, rng: &mut Rng) -> Age {
        let error_us = if rng.bool() { duration(rng, 14 * HOUR_US) } else { -duration(rng, 1000 * DAY_US) };
        Age {
            inserted_us: rng.bool().then(|| self.written_us - duration(rng, HOUR_US)),
            committed_us: rng.bool().then_some(self.written_us),
            event_us: rng.bool().then_some(self.written_us + error_us),
        }
    }

    fn absent(&self, rng: &mut Rng) -> Absent {
        let stored = match self.fate {
            Fate::Cancelled { is_stored: true } => Some(State::Cancelled),
            Fate::Discarded { .. } => Some(State::Discarded),
            Fate::Stored(state) | Fate::Sent(_, Remainder::LaterRoute(state)) => Some(state),
            Fate::Sent(_, Remainder::Retry) => Some(State::Delivered),
            _ => None,
        };
        let has_later_route = matches!(self.fate, Fate::Sent(_, Remainder::LaterRoute(_)));
        let has_old_key = self.fate == Fate::Discarded { has_old_key: true };
        // An update can move a row into the filter or out of it.
        let is_filtered =
            if self.has_filter && self.is_updated { rng.bool() } else { self.fate == Fate::Filtered };
        Absent {
            state: stored
                .unwrap_or_else(|| if is_filtered { State::Filtered } else { self.state_by_position() }),
            standing: match self.position {
                Position::Useless(standing) => standing,
                Position::Passed if self.is_updated => Standing::Updated,
                _ => Standing::Other,
            },
            is_stored: stored.is_some(),
            is_stored_for_others: has_later_route || has_old_key,
            has_other_messages: has_later_route || !has_old_key && rng.bool(),
            is_outstanding: self.fate == Fate::Outstanding,
            is_cancelled: matches!(self.fate, Fate::Cancelled { .. }),
            has_id: self.has_id,
            has_filter: self.has_filter,
            may_have_changed: self.is_updated,
            due_us: self.due_us,
            now_us: NOW_US,
            retained: self.retained(rng),
        }
    }

    /// The state that `find` gives to an event that is neither stored nor filtered.
    fn state_by_position(&self) -> State {
        let is_cancelled = matches!(self.fate, Fate::Cancelled { .. });
        match self.position {
            Position::Passed if is_cancelled && self.is_due() => State::Unknown,
            _ if is_cancelled => State::Cancelled,
            Position::NotPassed if self.is_due() => State::Pending,
            Position::NotPassed => State::Scheduled,
            Position::Passed if self.is_due() && !(self.has_filter && self.is_updated) => State::Delivered,
            Position::Passed | Position::Useless(_) => State::Unknown,
        }
    }

    fn retained(&self, rng: &mut Rng) -> Option<Retained> {
        if matches!(self.fate, Fate::Sent(Reception::HandledAndPruned, _)) {
            // The inbox's clock may have been set since. Pruning leaves a later row, and never enters the window.
            let completed_us = self.arrived_us + self.offset_us + rng.i64(1 - DRIFT_US..DRIFT_US);
            let oldest_us = completed_us + duration(rng, DAY_US);
            return Some(Retained { oldest_us, window_from_us: oldest_us + duration(rng, 30 * DAY_US) });
        }
        let [oldest_us, window_from_us] = [(); 2].map(|()| NOW_US - duration(rng, 200 * DAY_US));
        rng.bool().then_some(Retained { oldest_us, window_from_us })
    }
}

fn fate(rng: &mut Rng) -> Fate {
    let attempt = pick(rng, &[InboxState::Begun, InboxState::Failed, InboxState::Mismatch]);
    let receptions = [
        Reception::Lost,
        Reception::LostWithReusedId,
        Reception::LostAfter(attempt),
        Reception::Deferred,
        Reception::Handled,
        Reception::HandledAndPruned,
    ];
    let later = pick(rng, &[State::Quarantined, State::Waiting, State::Scheduled, State::Discarded]);
    let remainders = [Remainder::Nothing, Remainder::Nothing, Remainder::Retry, Remainder::LaterRoute(later)];
    match rng.u8(..16) {
        0 => Fate::Filtered,
        1 => Fate::Cancelled { is_stored: rng.bool() },
        2 => Fate::Discarded { has_old_key: rng.bool() },
        3 => Fate::Outstanding,
        4 => Fate::Stored(pick(rng, &[State::Quarantined, State::Waiting, State::Scheduled])),
        5 => Fate::Skipped,
        _ => Fate::Sent(pick(rng, &receptions), pick(rng, &remainders)),
    }
}

fn pick<T: Copy>(rng: &mut Rng, values: &[T]) -> T {
    values[rng.usize(..values.len())]
}

/// Short durations are as likely as long ones, so that the margins are tested.
fn duration(rng: &mut Rng, max_us: i64) -> i64 {
    rng.i64(0..=max_us) >> rng.u32(..30)
}
