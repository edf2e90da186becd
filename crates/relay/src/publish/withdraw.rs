//! How events leave the scheduler without being delivered. The quarantine calls these methods.
//!
//! Events are withdrawn only from the head of an aggregate, and only while none of its events is in flight.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use super::Scheduler;
use super::aggregates::{AggregateId, Next};
use super::event::{DeliveryFailure, OutstandingEvent, RetriedRow};
use crate::context::{Context, Notice, OutcomeKind};
use crate::message::{AggregateKey, Reason};

impl Scheduler {
    /// Returns the next aggregate whose head has failed permanently, and that head. The aggregate stays
    /// unscheduled until the caller takes or holds the event.
    pub(crate) fn next_undeliverable(&mut self) -> Option<(AggregateId, &OutstandingEvent)> {
        loop {
            if let Some(id) = self.aggregates.next_failed() {
                self.cancel_probes_of_head(id);
                return Some((id, self.aggregates.head(id)));
            }
            let id = self.aggregates.next_waiting_for_route()?;
            self.wait_for_route(id);
        }
    }

    /// During a hold, keeps the failed head queued and returns true. Otherwise counts the failure towards the
    /// next hold and returns false.
    pub(crate) fn try_hold(
        &mut self,
        cx: &mut Context,
        now: Duration,
        id: AggregateId,
        failure: &DeliveryFailure,
    ) -> bool {
        let Some(cause) = self.hold.cause() else {
            self.hold.record_failure();
            return false;
        };
        let head = self.aggregates.head_mut(id);
        let (position, reason, retry_at) = (head.position, failure.reason, now + cx.backoff(head.failures));
        let was_held = std::mem::replace(&mut head.held, true);
        if head.message().is_some() && reason != Reason::HeaderTooLarge {
            head.failure = None;
            let route_failed = matches!(reason, Reason::Unrouted | Reason::Unconfirmed);
            self.aggregates
                .resume(id, if route_failed { Next::WaitForRoute } else { Next::RetryAt(retry_at) });
        } else {
            // This event can never be sent, so it waits for the hold to end.
            self.aggregates.pause(id);
        }
        if !was_held {
            self.hold.events += 1;
            *cx.telemetry.counters.held.entry(reason).or_default() += 1;
            self.aggregates.head(id).record(cx, self.aggregates.key(id), OutcomeKind::Held(reason));
            cx.telemetry.notify(Notice::Held { position, reason, detail: failure.detail.clone(), cause });
        }
        true
    }

    /// Removes the head of an unscheduled aggregate and schedules the rest.
    pub(crate) fn take_head(&mut self, id: AggregateId) -> (Option<AggregateKey>, OutstandingEvent) {
        let (key, head) = self.aggregates.take_head(id);
        self.hold.events -= usize::from(head.held);
        (key, head)
    }

    /// Removes an unscheduled aggregate with all its events.
    pub(crate) fn take_queue(
        &mut self,
        id: AggregateId,
    ) -> (Option<AggregateKey>, VecDeque<OutstandingEvent>) {
        let (key, queue) = self.aggregates.take_queue(id);
        self.hold.events -= queue.iter().filter(|event| event.held).count();
        (key, queue)
    }

    /// The quarantine rows that are queued or in flight.
    pub(crate) fn retried_rows(&self) -> Vec<(AggregateId, RetriedRow)> {
        let events = self.aggregates.queued().chain(self.windows.events());
        events.filter_map(|(id, event)| Some((id, event.retried_row()?))).collect()
    }

    /// Stops publishing these aggregates. Collect their events with [`Self::next_cancelled`].
    pub(crate) fn cancel(&mut self, ids: &BTreeSet<AggregateId>) {
        self.routes.remove_waiters(ids);
        self.exchanges.remove_waiters(ids);
        self.aggregates.cancel(ids);
    }

    /// Removes a cancelled aggregate that has nothing in flight and returns its events.
    pub(crate) fn next_cancelled(&mut self) -> Option<VecDeque<OutstandingEvent>> {
        let id = self.aggregates.next_cancelled()?;
        self.cancel_probes_of_head(id);
        Some(self.take_queue(id).1)
    }

    /// Whether a cancelled aggregate still has an event in flight.
    pub(crate) fn is_cancelling(&self) -> bool {
        self.aggregates.is_cancelling()
    }

    fn cancel_probes_of_head(&mut self, id: AggregateId) {
        if let Some(message) = self.aggregates.head(id).message().cloned() {
            self.cancel_probes(&message);
        }
    }
}
