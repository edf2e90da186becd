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
use crate::outbox::Erasures;
use crate::pgoutput::Position;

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
        let is_sendable = head.message().is_some() && reason != Reason::HeaderTooLarge;
        // The failure of a route was recorded with the time of its next probe.
        if !is_sendable || !failure.is_route {
            let key = self.aggregates.key(id);
            self.aggregates.head(id).record_stuck(cx, now, key, reason, is_sendable.then_some(retry_at));
        }
        if is_sendable {
            self.aggregates.head_mut(id).failure = None;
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

    /// Stops holding events while the buffer is nearly full, and sends the held ones on their way to the quarantine.
    pub(crate) fn update_hold(&mut self, cx: &Context) {
        if self.hold.set_nearly_full(cx.is_nearly_full()) {
            self.aggregates.resume_paused();
            self.retry_now(|_| true);
        }
    }

    /// The aggregates that wait for a retry or for a failing or full route, with their heads.
    pub(crate) fn rejected(&self) -> impl Iterator<Item = (AggregateId, &OutstandingEvent)> {
        let waiters = self.routes.waiters().chain(self.pacing.rejected());
        self.aggregates.backing_off().chain(waiters).map(|id| (id, self.aggregates.head(id)))
    }

    /// Sets [`OutstandingEvent::was_rejected`] for the head of one of [`Self::rejected`].
    pub(crate) fn set_rejected(&mut self, id: AggregateId) {
        self.aggregates.head_mut(id).was_rejected = true;
    }

    /// Ends the wait of the rejected aggregates whose heads `is_wanted` accepts.
    pub(crate) fn retry_now(&mut self, is_wanted: impl Fn(&OutstandingEvent) -> bool) {
        let ids = self.rejected().filter(|(_, head)| is_wanted(head)).map(|(id, _)| id).collect();
        self.routes.remove_waiters(&ids);
        self.pacing.remove_waiters(&ids);
        self.aggregates.end_backoff(&ids);
        self.aggregates.resume_all(ids);
    }

    /// The aggregates with at least `min` queued events, whose number reaches `events` or whose size reaches `bytes`.
    pub(crate) fn long_queues(
        &self,
        min: usize,
        events: usize,
        bytes: usize,
    ) -> impl Iterator<Item = AggregateId> {
        let is_long = move |queue: &VecDeque<OutstandingEvent>| {
            queue.len() >= min
                && (queue.len() >= events || queue.iter().map(|event| event.bytes).sum::<usize>() >= bytes)
        };
        self.aggregates.queues().filter(move |(_, queue)| is_long(queue)).map(|(id, _)| id)
    }

    /// The key of an aggregate whose events come from the stream, and its first event that is not in flight.
    pub(crate) fn keyed_head(&self, id: AggregateId) -> Option<(&AggregateKey, &OutstandingEvent)> {
        self.aggregates.key(id).zip(self.aggregates.first_queued(id))
    }

    /// The number of messages that the broker has confirmed.
    pub(crate) fn confirms(&self) -> u64 {
        self.confirms
    }

    /// Whether events wait for `limits.events_per_second`.
    pub(crate) fn is_rate_limited(&self) -> bool {
        self.rate.deadline().is_some() && self.aggregates.ready_len() > 0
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
        let (key, mut queue) = self.aggregates.take_queue(id);
        self.hold.events -=
            queue.iter_mut().map(|event| usize::from(std::mem::take(&mut event.held))).sum::<usize>();
        (key, queue)
    }

    /// The rows of the table that are queued or in flight.
    pub(crate) fn retried_rows(&self) -> Vec<(AggregateId, RetriedRow)> {
        let events = self.aggregates.queued().chain(self.windows.events());
        events.filter_map(|(id, event)| Some((id, event.retried_row()?))).collect()
    }

    /// The positions of the events that are at the broker.
    pub(crate) fn in_flight(&self) -> impl Iterator<Item = Position> {
        self.windows.events().map(|(_, event)| event.position)
    }

    /// Marks the events that `erasure` selects, so that each is dropped when its turn comes. Returns those in flight.
    pub(crate) fn erase(&mut self, erasure: &Erasures) -> BTreeSet<Position> {
        let mut in_flight = BTreeSet::new();
        for (id, event) in self.windows.events_mut() {
            if event.erase(self.aggregates.key(*id), erasure) {
                in_flight.insert(event.position);
            }
        }
        for (key, event) in self.aggregates.queued_mut() {
            event.erase(key, erasure);
        }
        self.aggregates.resume_paused();
        self.retry_now(|head| head.is_erased);
        in_flight
    }

    /// Returns the erased events that the broker has confirmed since the last call.
    pub(crate) fn take_erased_confirms(&mut self) -> Vec<Position> {
        std::mem::take(&mut self.erased_confirms)
    }

    /// Stops publishing these aggregates. Collect their events with [`Self::next_cancelled`].
    pub(crate) fn cancel(&mut self, ids: &BTreeSet<AggregateId>) {
        self.routes.remove_waiters(ids);
        self.pacing.remove_waiters(ids);
        self.exchanges.remove_waiters(ids);
        self.aggregates.cancel(ids);
    }

    /// Removes a cancelled aggregate that has nothing in flight and returns its key and its events.
    pub(crate) fn next_cancelled(&mut self) -> Option<(Option<AggregateKey>, VecDeque<OutstandingEvent>)> {
        let id = self.aggregates.next_cancelled()?;
        self.cancel_probes_of_head(id);
        Some(self.take_queue(id))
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
