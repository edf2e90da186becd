//! Checks the delivery guarantees by comparing committed events with received messages.
//!
//! The oracle does not rely on anything that the relay reports. It reads events from the database and
//! deliveries from a queue, and validates `postrider_position` against WAL positions recorded by the writer.

mod commits;
mod content;
mod order;
mod poller;
mod position;
mod quarantine;
mod schedule;
mod schedule_rules;
mod slot;
mod truth;
mod verdict;

use std::collections::HashMap;

use tokio_postgres::types::PgLsn;

use crate::delivery::Delivery;

pub use commits::{Commit, Commits};
pub(crate) use poller::polled_slots;
pub use quarantine::{Quarantine, QuarantineRow, State};
pub use slot::Slot;
pub use truth::{Event, Truth, WalBounds};
pub use verdict::{Verdict, Violation};

/// A failure after which duplicates are allowed, such as a crash, a lost connection or a confirm timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault {
    /// An upper bound on the number of deliveries before the fault.
    pub arrived: usize,
    /// The slot's `confirmed_flush_lsn` at or before the fault. Events committed before it must not be
    /// delivered again, even if the fault moves the slot back.
    pub persisted: PgLsn,
}

/// Checks `deliveries`, in arrival order, for lost, uncommitted, reordered, duplicated and altered events.
///
/// Duplicates are allowed only after an entry of `faults` or a fault marker
/// ([`crate::consumer::Queue::add_fault_marker`]). Quarantined, spilled and scheduled events are sent independently of the
/// slot, so they may be duplicated after any fault. Broker redeliveries after the consumer reconnected are
/// ignored.
pub fn judge(truth: &Truth, deliveries: &[Delivery], faults: &[Fault]) -> Verdict {
    let mut verdict = Verdict::new(truth);
    let mut floor = DuplicateFloor { faults, seen: 0, persisted: None };
    let mut first_copies: HashMap<&str, &Delivery> = HashMap::new();
    let mut order = order::Order::default();
    let mut positions = position::Positions::new(truth.polled);
    for (index, delivery) in deliveries.iter().enumerate() {
        floor.advance(index);
        if let Some(persisted) = delivery.fault_marker() {
            floor.persisted = Some(persisted);
            continue;
        }
        let first = first_copies.get(delivery.message_id()).copied();
        if first.is_some_and(|first| delivery.redelivered && delivery.session > first.session) {
            verdict.redelivered += 1;
            continue;
        }
        verdict.deliveries += 1;
        if truth.schedule.contains(delivery.message_id()) {
            let is_copy = first_copies.insert(delivery.message_id(), delivery).is_some();
            truth.schedule.check(delivery, is_copy && floor.persisted.is_none(), &mut verdict);
            verdict.duplicates += usize::from(is_copy);
            continue;
        }
        let Some(event) = truth.event(delivery.message_id()) else {
            verdict.ghosts.push(Violation::uncommitted(delivery));
            continue;
        };
        verdict.altered.extend(event.differences(delivery));
        if !truth.is_from_backfill(delivery) {
            verdict.altered.extend(positions.check(event, delivery));
        }
        if let Some(first) = first {
            verdict.duplicates += 1;
            verdict.altered.extend(copy_differences(truth, event, first, delivery));
            verdict.forbidden.extend(floor.forbids(
                event,
                delivery,
                truth.quarantine_row(&event.id).is_some() || truth.ever_spilled.contains(&event.id),
            ));
        } else {
            verdict.delivered += 1;
            verdict.out_of_order.extend(order.first_delivery(event));
            first_copies.insert(delivery.message_id(), delivery);
        }
    }
    for event in truth.events().filter(|event| !first_copies.contains_key(event.id.as_str())) {
        let lost = match truth.quarantine_row(&event.id) {
            None if truth.waiting.contains(&event.id) => "spilled, never delivered",
            None => "committed, never delivered",
            Some(quarantine_row) if quarantine_row.state == State::Delivered => {
                "marked as delivered in the quarantine, but never arrived"
            }
            Some(quarantine_row) => {
                verdict.quarantined += 1;
                let holds_back = quarantine_row.holds_back && quarantine_row.state != State::Discarded;
                verdict.out_of_order.extend(order.check_quarantined(event).filter(|_| holds_back));
                continue;
            }
        };
        verdict.lost.push(Violation::new(event, lost));
    }
    verdict.ghosts.extend(truth.uncommitted().map(Violation::quarantine_row));
    verdict.lost.extend(truth.schedule.lost(|id| first_copies.contains_key(id) || truth.is_quarantined(id)));
    verdict.lost.sort();
    verdict
}

/// The lowest position that may still arrive again.
struct DuplicateFloor<'a> {
    faults: &'a [Fault],
    seen: usize,
    persisted: Option<PgLsn>,
}

impl DuplicateFloor<'_> {
    /// Applies the faults that happened before delivery `index`.
    fn advance(&mut self, index: usize) {
        while let Some(fault) = self.faults.get(self.seen).filter(|fault| fault.arrived <= index) {
            self.persisted = Some(fault.persisted);
            self.seen += 1;
        }
    }

    /// Reports a duplicate unless its transaction was still unacknowledged at the last fault.
    fn forbids(&self, event: &Event, copy: &Delivery, was_quarantined: bool) -> Option<Violation> {
        let Some(persisted) = self.persisted else {
            return Some(Violation::new(event, "delivered again though nothing had failed"));
        };
        // A missing position is reported by the position check.
        let position = copy.position()?;
        // A slot positioned exactly at a commit record sends that transaction again.
        (position.commit_lsn < persisted && !was_quarantined).then(|| {
            let what = format!("delivered again at {position}, though the slot was at {persisted}");
            Violation::new(event, what)
        })
    }
}

/// Checks that a duplicate has the same body as the first delivery, and the same position unless there was a recovery.
fn copy_differences(truth: &Truth, event: &Event, first: &Delivery, copy: &Delivery) -> Vec<Violation> {
    let mut differences = Vec::new();
    if first.body != copy.body {
        differences.push(Violation::new(event, "a duplicate has a different body"));
    }
    let is_recovered = truth.recovered || truth.is_from_backfill(first) || truth.is_from_backfill(copy);
    if first.position() != copy.position() && !is_recovered {
        let positions = [first, copy].map(|d| d.text("postrider_position").unwrap_or("none").to_owned());
        differences.push(Violation::new(
            event,
            format!("a duplicate has a different position: {}", positions.join(", ")),
        ));
    }
    differences
}

#[cfg(test)]
mod tests;
