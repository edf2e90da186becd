//! The states of a row of `postrider.quarantine`, and named sets of them.
//!
//! Both are formatted as SQL constants, as in `state = {Parked}` or `state in {UNDELIVERED}`. The planner cannot use
//! a partial index if a state is passed as a parameter.

use std::fmt::{self, Display, Formatter};

use RowState::{Cancelled, Delivered, Discarded, Parked, Released, Scheduled, Waiting};

use crate::sql::quote::comma_list;
use crate::sql::text::{Sql, sql};

/// The column `state`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowState {
    /// The event has failed.
    Parked,
    /// The event has failed and is being retried.
    Released,
    /// The event was spilled from the relay's buffer.
    Waiting,
    /// The event is not due yet.
    Scheduled,
    /// The broker has confirmed the event.
    Delivered,
    /// An operator has given up on the event.
    Discarded,
    /// The scheduled event was cancelled.
    Cancelled,
}

impl RowState {
    /// The value of the column.
    pub fn as_str(self) -> &'static str {
        match self {
            Parked => "parked",
            Released => "released",
            Waiting => "waiting",
            Scheduled => "scheduled",
            Delivered => "delivered",
            Discarded => "discarded",
            Cancelled => "cancelled",
        }
    }

    /// Returns `None` for a state that this release does not know.
    pub fn parse(text: &str) -> Option<Self> {
        [UNDELIVERED.0, DEFERRED.0, FINAL.0]
            .into_iter()
            .flatten()
            .copied()
            .find(|state| state.as_str() == text)
    }

    /// Whether the event will never be sent from this row.
    pub fn is_final(self) -> bool {
        FINAL.0.contains(&self)
    }
}

impl Display for RowState {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "'{}'", self.as_str())
    }
}

/// A set of states.
#[derive(Clone, Copy)]
pub struct States(pub(crate) &'static [RowState]);

/// Events that have failed and are still in quarantine. The index `quarantine_undelivered` covers these rows.
pub const UNDELIVERED: States = States(&[Parked, Released]);
/// Events that have not failed, and that the relay will send without an operator.
pub(crate) const DEFERRED: States = States(&[Waiting, Scheduled]);
/// Events that will not be sent, or not again.
pub const FINAL: States = States(&[Delivered, Discarded, Cancelled]);
/// Events that are or were in quarantine.
pub(crate) const FAILED: States = States(&[Parked, Released, Delivered, Discarded]);

/// The condition that a replay has made the row `q`, even if it was stored without `replay_id`.
pub(crate) const HAS_REPLAY_HEADER: &str = "q.headers::text like '%\"postrider_replay\"%'";

/// The condition that the row `q` records a decision not to send its event. This includes cancellations by the
/// application, because `postrider.cancellation` does not show whether a late cancellation has stopped the event.
pub static IS_DECISION: Sql = sql!("(q.state in ({Discarded}, {Cancelled}) and not {HAS_REPLAY_HEADER})");

/// Assignments that remove the message from a row, and keep what identifies its event.
pub(crate) const WITHOUT_MESSAGE: &str =
    "body = null, headers = '{}', outbox_row = null, correlation_id = null, further = null";

impl Display for States {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "({})", comma_list(self.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sql::schema::SCHEMA_SQL;

    #[test]
    fn states_are_formatted_like_the_predicates_of_the_partial_indexes() {
        assert!(SCHEMA_SQL.contains(&format!("where state in {UNDELIVERED};")));
        for state in [Released, Waiting, Scheduled] {
            assert!(SCHEMA_SQL.contains(&format!("where state = {state};")), "{state}");
            assert_eq!(RowState::parse(state.as_str()), Some(state));
        }
    }
}
