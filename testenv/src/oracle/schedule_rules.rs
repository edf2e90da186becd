//! Finds scheduled events that were delivered early, delivered although they were cancelled, or lost.

use super::schedule::Schedule;
use super::verdict::{Verdict, Violation};
use crate::delivery::Delivery;

impl Schedule {
    /// Adds the violations of one delivery of a scheduled event to `verdict`.
    pub(super) fn check(&self, delivery: &Delivery, is_forbidden_copy: bool, verdict: &mut Verdict) {
        let id = delivery.message_id();
        let reminder = self.0[id];
        if delivery.arrived_at < reminder.due_at {
            verdict.out_of_order.push(violation(id, "delivered before its due time"));
        }
        if reminder.is_cancelled_in_time {
            verdict.ghosts.push(violation(id, "delivered though it was cancelled before its due time"));
        }
        if is_forbidden_copy {
            verdict.forbidden.push(violation(id, "delivered again though nothing had failed"));
        }
    }

    /// The events that were not cancelled and are not accounted for.
    pub(super) fn lost(&self, is_accounted_for: impl Fn(&str) -> bool) -> impl Iterator<Item = Violation> {
        let lost =
            self.0.iter().filter(move |(id, reminder)| !reminder.is_cancelled && !is_accounted_for(id));
        lost.map(|(id, _)| violation(id, "not cancelled, never delivered"))
    }
}

fn violation(id: &str, what: &str) -> Violation {
    Violation { event: "a scheduled event".to_owned(), what: what.to_owned(), message_id: id.to_owned() }
}
