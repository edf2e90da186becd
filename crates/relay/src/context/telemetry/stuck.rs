//! Remembers the oldest failing event of a few routes.
//!
//! Failures are recorded as they happen, because a spilled event is in memory only while it is being sent.

use std::time::Duration;

use super::EventSummary;
use crate::message::{Message, Reason};
use crate::pgoutput::Position;

/// Every completed event is compared with each entry.
const ROUTES_MAX: usize = 4;
/// If a retry is this late, other events of the route are being tried instead.
const OVERDUE: Duration = Duration::from_secs(1);
/// A row of the quarantine table can be cancelled without the scheduler seeing it again. It is forgotten if its
/// retry is this late, in addition to the longest backoff.
const FORGET_AFTER: Duration = Duration::from_secs(10);

/// An event that has failed and is neither delivered nor quarantined.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "the names of the fields say what they contain")]
pub struct StuckEvent {
    pub event: EventSummary,
    pub reason: Reason,
    /// The monotonic time of the next attempt. It is `None` while a confirm is awaited, and for a held event that
    /// cannot be sent.
    pub retry_at: Option<Duration>,
    /// The failure is known to lie in the message, and not in its route.
    pub is_message_at_fault: bool,
    pub(crate) is_in_table: bool,
}

#[derive(Debug, Default)]
pub(crate) struct StuckEvents(Vec<StuckEvent>);

impl StuckEvent {
    fn is_late(&self, now: Duration, by: Duration) -> bool {
        self.retry_at.is_some_and(|at| at + by < now)
    }

    fn has_route_of(&self, message: Option<&Message>) -> bool {
        let EventSummary { exchange, routing_key, .. } = &self.event;
        message.is_some_and(|message| {
            exchange.as_ref() == Some(&message.exchange)
                && routing_key.as_deref() == Some(message.routing_key())
        })
    }
}

impl StuckEvents {
    /// Records a failure, unless older events take up its place.
    pub(crate) fn record(
        &mut self,
        now: Duration,
        position: Position,
        message: Option<&Message>,
        describe: impl FnOnce() -> StuckEvent,
    ) {
        let gives_way =
            |entry: &&mut StuckEvent| entry.event.position >= position || entry.is_late(now, OVERDUE);
        let same =
            self.0.iter().position(|entry| entry.event.position == position || entry.has_route_of(message));
        let place = match same {
            Some(index) => Some(&mut self.0[index]).filter(gives_way),
            None if self.0.len() < ROUTES_MAX => return self.0.push(describe()),
            None => self.0.iter_mut().filter(gives_way).max_by_key(|entry| entry.event.position),
        };
        if let Some(place) = place {
            *place = describe();
        }
    }

    pub(crate) fn remove(&mut self, position: Position) {
        self.0.retain(|entry| entry.event.position != position);
    }

    pub(crate) fn on_spilled(&mut self, position: Position) {
        for entry in self.0.iter_mut().filter(|entry| entry.event.position == position) {
            entry.is_in_table = true;
        }
    }

    /// The stuck events, oldest first.
    pub(crate) fn list(&self, now: Duration, backoff_max: Duration) -> Vec<&StuckEvent> {
        let is_current =
            |entry: &&StuckEvent| !(entry.is_in_table && entry.is_late(now, backoff_max + FORGET_AFTER));
        let mut events: Vec<_> = self.0.iter().filter(is_current).collect();
        events.sort_by_key(|entry| entry.event.position);
        events
    }
}
