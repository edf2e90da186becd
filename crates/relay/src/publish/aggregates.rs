//! One FIFO queue per aggregate, and the lists that say which aggregates may be sent next.
//!
//! An aggregate is in exactly one place: on one of the lists here, waiting for a route or an exchange, or in
//! flight. While it is in flight it is on no list, so a later event cannot overtake one that is rejected. An
//! aggregate that a caller has just removed from a list is *unscheduled* until the caller puts it somewhere.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap, HashMap, VecDeque};
use std::time::Duration;

use super::event::{OutstandingEvent, Pace};
use super::ready::Ready;
use crate::message::AggregateKey;
use crate::pgoutput::Position;

/// Up to this many empty queues, each with at most this capacity, are reused to save an allocation per event.
const SPARE_QUEUES: usize = 1024;
const SPARE_EVENTS: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct AggregateId(usize);

/// How to schedule an aggregate once it has nothing in flight. A failed head takes precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// Send as soon as a lane is free.
    Ready,
    /// Send at this time, together with other retries.
    RetryAt(Duration),
    /// Send the head in a window of its own.
    Alone,
    /// Wait until the head's route accepts events.
    WaitForRoute,
}

#[derive(Debug)]
struct Aggregate {
    key: Option<AggregateKey>,
    queue: VecDeque<OutstandingEvent>,
    /// The number of its events that are in flight.
    in_flight: usize,
    /// Applied when the last event in flight has a result.
    next: Next,
    /// The newest event that came back from the broker undelivered.
    last_requeued: Option<Position>,
}

/// The kinds of window. A window never mixes events of different classes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SendClass {
    /// Events that have not failed.
    New,
    /// Events that have failed before.
    Retry,
    /// A single event: a probe, or one that may have closed a channel.
    AloneOnChannel,
    /// A single event that may have closed the connection. Nothing else is sent meanwhile.
    AloneOnConnection,
}

/// All aggregates that have outstanding events.
#[derive(Debug, Default)]
pub(super) struct Aggregates {
    entries: slab::Slab<Aggregate>,
    by_key: HashMap<AggregateKey, AggregateId>,
    spare: Vec<VecDeque<OutstandingEvent>>,
    ready: Ready<AggregateId>,
    retry: VecDeque<AggregateId>,
    alone_on_channel: VecDeque<AggregateId>,
    alone_on_connection: VecDeque<AggregateId>,
    backing_off: BinaryHeap<Reverse<(Duration, AggregateId)>>,
    waiting_for_route: VecDeque<AggregateId>,
    failed: VecDeque<AggregateId>,
    paused: Vec<AggregateId>,
    /// Cancelled, but still in flight.
    cancelling: BTreeSet<AggregateId>,
    /// Cancelled and ready to be removed.
    cancelled: VecDeque<AggregateId>,
}

impl SendClass {
    /// Whether a window of this class has exactly one event.
    pub(super) fn is_alone(self) -> bool {
        matches!(self, Self::AloneOnChannel | Self::AloneOnConnection)
    }
}

impl Aggregates {
    /// Appends an event to its aggregate. An event without a key forms an aggregate of its own.
    pub(super) fn push(&mut self, key: Option<AggregateKey>, event: OutstandingEvent) {
        if let Some(id) = key.as_ref().and_then(|key| self.by_key.get(key)) {
            self.entries[id.0].queue.push_back(event);
            return;
        }
        let mut queue = self.spare.pop().unwrap_or_else(|| VecDeque::with_capacity(1));
        queue.push_back(event);
        self.insert(key, queue);
    }

    /// Adds an aggregate. Without a key, no events can be appended to it later.
    pub(super) fn insert(&mut self, key: Option<AggregateKey>, queue: VecDeque<OutstandingEvent>) {
        let aggregate =
            Aggregate { key: key.clone(), queue, in_flight: 0, next: Next::Ready, last_requeued: None };
        let id = AggregateId(self.entries.insert(aggregate));
        if let Some(key) = key {
            self.by_key.insert(key, id);
        }
        self.schedule(id);
    }

    pub(super) fn has(&self, class: SendClass) -> bool {
        match class {
            SendClass::New => self.ready_len() > 0,
            SendClass::Retry => !self.retry.is_empty(),
            SendClass::AloneOnChannel => !self.alone_on_channel.is_empty(),
            SendClass::AloneOnConnection => !self.alone_on_connection.is_empty(),
        }
    }

    /// The number of aggregates in [`SendClass::New`].
    pub(super) fn ready_len(&self) -> usize {
        self.ready.len()
    }

    /// Takes the next aggregate of `class` and passes up to `per_aggregate` of its events to `send`, stopping
    /// at the first one that `may_send` rejects.
    pub(super) fn take(
        &mut self,
        class: SendClass,
        per_aggregate: usize,
        may_send: impl FnMut(&OutstandingEvent) -> bool,
        send: impl FnMut(AggregateId, OutstandingEvent),
    ) -> Taken {
        let next = match class {
            SendClass::New => self.ready.pop(),
            SendClass::Retry => self.retry.pop_front(),
            SendClass::AloneOnChannel => self.alone_on_channel.pop_front(),
            SendClass::AloneOnConnection => self.alone_on_connection.pop_front(),
        };
        let Some(id) = next else { return Taken::Nothing };
        self.entries[id.0].next = Next::Ready;
        self.take_from(id, per_aggregate, may_send, send);
        if self.entries[id.0].in_flight == 0 { Taken::Blocked(id) } else { Taken::Events }
    }

    /// Passes up to `count` queued events to `send`, stopping at the first one that `may_send` rejects.
    pub(super) fn take_from(
        &mut self,
        id: AggregateId,
        count: usize,
        mut may_send: impl FnMut(&OutstandingEvent) -> bool,
        mut send: impl FnMut(AggregateId, OutstandingEvent),
    ) {
        let aggregate = &mut self.entries[id.0];
        let limit = aggregate.in_flight + count;
        while aggregate.in_flight < limit && aggregate.queue.front().is_some_and(&mut may_send) {
            let head = aggregate.queue.pop_front().expect("the queue is not empty");
            aggregate.in_flight += 1;
            send(id, head);
        }
    }

    /// How many events may follow those that the aggregate has in flight. None may while an event waits to be
    /// sent again, or if the aggregate is a quarantine retry, which can be cancelled.
    pub(super) fn successor_room(&self, id: AggregateId, events_per_key: usize) -> usize {
        let Aggregate { key, queue, in_flight, last_requeued, .. } = &self.entries[id.0];
        let is_new = queue.front().is_some_and(|head| Some(head.position) > *last_requeued);
        if is_new && key.is_some() { events_per_key.saturating_sub(*in_flight) } else { 0 }
    }

    /// The first event of an aggregate that has nothing in flight.
    pub(super) fn head(&self, id: AggregateId) -> &OutstandingEvent {
        self.entries[id.0].queue.front().expect("an aggregate with nothing in flight has a head")
    }

    pub(super) fn head_mut(&mut self, id: AggregateId) -> &mut OutstandingEvent {
        self.entries[id.0].queue.front_mut().expect("an aggregate with nothing in flight has a head")
    }

    /// The number of the aggregate's events that are not in flight.
    pub(super) fn queue_len(&self, id: AggregateId) -> usize {
        self.entries[id.0].queue.len()
    }

    pub(super) fn key(&self, id: AggregateId) -> Option<&AggregateKey> {
        self.entries[id.0].key.as_ref()
    }

    /// Records that one of the aggregate's events is no longer in flight, and reschedules it after the last.
    pub(super) fn finish_in_flight(&mut self, id: AggregateId) {
        let aggregate = &mut self.entries[id.0];
        aggregate.in_flight =
            aggregate.in_flight.checked_sub(1).expect("the aggregate has an event in flight");
        if aggregate.in_flight == 0 {
            self.schedule(id);
        }
    }

    /// Returns an event that was in flight to its place in the queue.
    pub(super) fn requeue(&mut self, id: AggregateId, event: OutstandingEvent, next: Next) {
        let aggregate = &mut self.entries[id.0];
        let at = aggregate.queue.iter().take_while(|other| other.position < event.position).count();
        aggregate.last_requeued = aggregate.last_requeued.max(Some(event.position));
        aggregate.queue.insert(at, event);
        if at == 0 {
            aggregate.next = next;
        }
        self.finish_in_flight(id);
    }

    /// Schedules an unscheduled aggregate.
    pub(super) fn resume(&mut self, id: AggregateId, next: Next) {
        self.entries[id.0].next = next;
        self.schedule(id);
    }

    /// Schedules aggregates that were waiting for a route or an exchange.
    pub(super) fn resume_all(&mut self, waiters: impl IntoIterator<Item = AggregateId>) {
        for id in waiters {
            self.resume(id, Next::Ready);
        }
    }

    /// Schedules aggregates whose turn on a paced route has come.
    pub(super) fn admit(&mut self, waiters: impl IntoIterator<Item = AggregateId>) {
        for id in waiters {
            self.head_mut(id).pace = Pace::Admitted;
            self.resume(id, Next::Ready);
        }
    }

    /// Subjects the aggregate's next event to pacing.
    pub(super) fn pace_next(&mut self, id: AggregateId) {
        if let Some(next) = self.entries[id.0].queue.front_mut() {
            next.pace = Pace::Paced;
        }
    }

    /// Sets aside an aggregate whose failed head cannot be quarantined during a hold.
    pub(super) fn pause(&mut self, id: AggregateId) {
        if self.cancelling.remove(&id) {
            self.cancelled.push_back(id);
        } else {
            self.paused.push(id);
        }
    }

    /// Puts an unscheduled aggregate on the failed list, although its head has not failed.
    pub(super) fn withdraw(&mut self, id: AggregateId) {
        self.failed.push_back(id);
    }

    /// Moves all paused aggregates back to the failed list.
    pub(super) fn resume_paused(&mut self) {
        self.failed.extend(self.paused.drain(..));
    }

    pub(super) fn has_undecided_heads(&self) -> bool {
        !self.failed.is_empty() || !self.waiting_for_route.is_empty()
    }

    /// Unschedules and returns the next aggregate whose head has failed permanently.
    pub(super) fn next_failed(&mut self) -> Option<AggregateId> {
        self.failed.pop_front()
    }

    /// Unschedules and returns the next aggregate that has to wait for its route.
    pub(super) fn next_waiting_for_route(&mut self) -> Option<AggregateId> {
        self.waiting_for_route.pop_front()
    }

    /// Every event that is not in flight.
    pub(super) fn queued(&self) -> impl Iterator<Item = (AggregateId, &OutstandingEvent)> {
        self.entries
            .iter()
            .flat_map(|(id, aggregate)| aggregate.queue.iter().map(move |event| (AggregateId(id), event)))
    }

    /// Every event that is not in flight, with the key of its aggregate.
    pub(super) fn queued_mut(
        &mut self,
    ) -> impl Iterator<Item = (Option<&AggregateKey>, &mut OutstandingEvent)> {
        self.entries.iter_mut().flat_map(|(_, Aggregate { key, queue, .. })| {
            let key = key.as_ref();
            queue.iter_mut().map(move |event| (key, event))
        })
    }

    /// Each aggregate with its events that are not in flight.
    pub(super) fn queues(&self) -> impl Iterator<Item = (AggregateId, &VecDeque<OutstandingEvent>)> {
        self.entries.iter().map(|(id, aggregate)| (AggregateId(id), &aggregate.queue))
    }

    /// The aggregate's first event that is not in flight.
    pub(super) fn first_queued(&self, id: AggregateId) -> Option<&OutstandingEvent> {
        self.entries[id.0].queue.front()
    }

    /// The aggregates that wait for a backoff to expire.
    pub(super) fn backing_off(&self) -> impl Iterator<Item = AggregateId> {
        self.backing_off.iter().map(|Reverse((_, id))| *id)
    }

    /// Unschedules those of the aggregates that wait for a backoff to expire.
    pub(super) fn end_backoff(&mut self, ids: &BTreeSet<AggregateId>) {
        self.backing_off.retain(|Reverse((_, id))| !ids.contains(id));
    }

    /// Stops scheduling these aggregates. [`Aggregates::next_cancelled`] returns each one once it has nothing
    /// in flight. None of them may be on the failed list or waiting for a route or an exchange.
    pub(super) fn cancel(&mut self, ids: &BTreeSet<AggregateId>) {
        for list in [
            &mut self.retry,
            &mut self.alone_on_channel,
            &mut self.alone_on_connection,
            &mut self.waiting_for_route,
        ] {
            list.retain(|id| !ids.contains(id));
        }
        self.ready.retain(|id| !ids.contains(&id));
        self.paused.retain(|id| !ids.contains(id));
        self.end_backoff(ids);
        for &id in ids {
            if self.entries[id.0].in_flight == 0 {
                self.cancelled.push_back(id);
            } else {
                self.cancelling.insert(id);
            }
        }
    }

    pub(super) fn next_cancelled(&mut self) -> Option<AggregateId> {
        self.cancelled.pop_front()
    }

    /// Whether a cancelled aggregate is still in flight.
    pub(super) fn is_cancelling(&self) -> bool {
        !self.cancelling.is_empty()
    }

    /// Removes the head of an unscheduled aggregate and schedules the rest.
    pub(super) fn take_head(&mut self, id: AggregateId) -> (Option<AggregateKey>, OutstandingEvent) {
        let aggregate = &mut self.entries[id.0];
        let head = aggregate.queue.pop_front().expect("an aggregate with nothing in flight has a head");
        let key = aggregate.key.clone();
        self.resume(id, Next::Ready);
        (key, head)
    }

    /// Removes an unscheduled aggregate and returns its events.
    pub(super) fn take_queue(
        &mut self,
        id: AggregateId,
    ) -> (Option<AggregateKey>, VecDeque<OutstandingEvent>) {
        let queue = std::mem::take(&mut self.entries[id.0].queue);
        (self.remove(id), queue)
    }

    /// Schedules the aggregates whose backoff has expired.
    pub(super) fn wake(&mut self, now: Duration) {
        while let Some(Reverse((until, id))) = self.backing_off.peek().copied()
            && until <= now
        {
            self.backing_off.pop();
            self.resume(id, Next::Ready);
        }
    }

    /// When the next backoff expires.
    pub(super) fn deadline(&self) -> Option<Duration> {
        self.backing_off.peek().map(|Reverse((until, _))| *until)
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Puts an aggregate with nothing in flight on the right list, or removes it if it is empty.
    fn schedule(&mut self, id: AggregateId) {
        let aggregate = &self.entries[id.0];
        let Some(head) = aggregate.queue.front() else {
            self.remove(id);
            return;
        };
        match aggregate.next {
            _ if head.failure.is_some() => self.failed.push_back(id),
            _ if self.cancelling.remove(&id) => self.cancelled.push_back(id),
            Next::Alone | Next::Ready if head.needs_own_connection() => {
                self.alone_on_connection.push_back(id);
            }
            Next::Alone => self.alone_on_channel.push_back(id),
            Next::Ready if head.send_alone => self.alone_on_channel.push_back(id),
            Next::Ready if head.failures > 0 => self.retry.push_back(id),
            Next::Ready => self.ready.push(head.position, id),
            Next::RetryAt(until) => self.backing_off.push(Reverse((until, id))),
            Next::WaitForRoute => self.waiting_for_route.push_back(id),
        }
    }

    fn remove(&mut self, id: AggregateId) -> Option<AggregateKey> {
        self.cancelling.remove(&id);
        let Aggregate { key, queue, .. } = self.entries.remove(id.0);
        if let Some(key) = &key {
            self.by_key.remove(key);
        }
        if self.spare.len() < SPARE_QUEUES && (1..=SPARE_EVENTS).contains(&queue.capacity()) {
            self.spare.push(queue);
        }
        key
    }
}

/// The result of [`Aggregates::take`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Taken {
    /// At least one event was taken.
    Events,
    /// This aggregate's head may not be sent. The aggregate is now unscheduled.
    Blocked(AggregateId),
    /// The class has no aggregates.
    Nothing,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mapping::UnmappableRow;
    use crate::message::Reason;
    use crate::publish::AckTarget;

    /// An event for tests in which its content does not matter.
    fn event() -> OutstandingEvent {
        let content = Err(UnmappableRow::new(Reason::BadValue, String::new()));
        let mut event = OutstandingEvent::new(Position::default(), content, Vec::new(), AckTarget::Canary, 0);
        event.failure = None;
        event
    }

    fn take(aggregates: &mut Aggregates, class: SendClass) -> Option<(AggregateId, OutstandingEvent)> {
        let mut taken = None;
        aggregates.take(class, 1, |_| true, |id, event| taken = Some((id, event)));
        taken
    }

    #[test]
    fn a_failed_event_is_retried_at_its_deadline() {
        let mut aggregates = Aggregates::default();
        aggregates.push(None, event());
        assert!(aggregates.has(SendClass::New));
        let (id, mut event) = take(&mut aggregates, SendClass::New).unwrap();
        event.count_attempt();
        let due = Duration::from_secs(2);
        aggregates.requeue(id, event, Next::RetryAt(due));
        aggregates.wake(due / 2);
        assert_eq!((aggregates.has(SendClass::Retry), aggregates.deadline()), (false, Some(due)));
        aggregates.wake(due);
        assert_eq!((aggregates.has(SendClass::Retry), aggregates.deadline()), (true, None));
    }

    #[test]
    fn requeued_events_are_sorted_by_position() {
        let key = AggregateKey::new("order", "1");
        for order in [[0, 1, 2], [2, 1, 0], [1, 2, 0], [2, 0, 1]] {
            let (mut aggregates, mut taken) = (Aggregates::default(), Vec::new());
            for index in 0..4 {
                let mut event = event();
                event.position.index = index;
                aggregates.push(Some(key.clone()), event);
            }
            aggregates.take(SendClass::New, 3, |_| true, |id, event| taken.push(Some((id, event))));
            for at in order {
                let (id, event) = taken[at].take().unwrap();
                assert_eq!(aggregates.key(id), Some(&key));
                aggregates.requeue(id, event, Next::Ready);
            }
            assert!(aggregates.queued().map(|(_, event)| event.position.index).eq(0..4), "{order:?}");
        }
    }

    #[test]
    fn cancelling_unschedules_only_the_given_aggregates() {
        let mut aggregates = Aggregates::default();
        let [alone, other_alone, paused, other_paused] = [(); 4].map(|()| {
            aggregates.push(None, event());
            aggregates.ready.pop().unwrap()
        });
        for id in [alone, other_alone] {
            aggregates.head_mut(id).send_alone = true;
            aggregates.resume(id, Next::Ready);
        }
        aggregates.pause(paused);
        aggregates.pause(other_paused);
        aggregates.cancel(&[alone, paused].into());
        assert_eq!(aggregates.cancelled, [alone, paused]);
        assert_eq!(aggregates.alone_on_channel, [other_alone]);
        assert_eq!(aggregates.paused, [other_paused]);
    }

    #[test]
    fn finished_aggregates_leave_a_bounded_number_of_spare_queues() {
        let mut aggregates = Aggregates::default();
        (0..=SPARE_QUEUES).for_each(|_| aggregates.push(None, event()));
        assert_eq!(aggregates.len(), SPARE_QUEUES + 1);
        while let Some((id, _)) = take(&mut aggregates, SendClass::New) {
            aggregates.finish_in_flight(id);
        }
        assert_eq!((aggregates.len(), aggregates.spare.len()), (0, SPARE_QUEUES));
    }
}
