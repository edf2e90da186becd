//! Chooses the next message to handle, keeping each aggregate in order.
//!
//! Each aggregate has a FIFO queue and at most one message in progress. Among aggregates, the oldest
//! delivery goes first, so that none starves.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::job::Job;
use crate::consumer::event::Event;
use crate::consumer::telemetry::status::Problem;

/// The limits of a batch. A size of 1 turns batches off.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Batches {
    pub(crate) size: usize,
    pub(crate) wait: Duration,
}

/// The unit of ordering: an aggregate, or the delivery tag of a message without one. With one worker, all such
/// messages stay behind each other.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Key {
    Aggregate(String),
    Alone(u64),
    InPlace,
}

/// An unacknowledged message.
#[derive(Clone, Debug)]
pub(crate) struct Delivery {
    pub(crate) tag: u64,
    pub(crate) job: Job,
    /// When the message was received.
    pub(crate) since: Instant,
    /// Whether the message may join a batch. That ends when its claim is refused, or it may have made a batch fail.
    pub(crate) batchable: bool,
    /// Whether it was left over from a batch, so that it does not wait for another to fill.
    pub(crate) left_over: bool,
}

impl Delivery {
    pub(crate) fn new(tag: u64, event: Arc<Event>, serial: bool, now: Instant) -> Self {
        // A redelivered message may have caused a crash, which must be attributed to it alone.
        let batchable = !event.redelivered && event.not_utf8().is_none() && !event.has_invalid_sequence();
        let mut job = Job::new(event, None, now);
        job.history.in_place = serial && job.event.aggregate().is_none();
        Self { tag, job, since: now, batchable, left_over: false }
    }

    /// Whether it could not be stored, because the deferred messages are at their limit.
    pub(crate) fn is_waiting_for_room(&self) -> bool {
        self.job.step.problem.as_ref().is_some_and(Problem::is_full)
    }

    pub(crate) fn key(&self) -> Key {
        let unnamed = if self.job.history.in_place { Key::InPlace } else { Key::Alone(self.tag) };
        self.job.event.aggregate().map_or(unnamed, Key::Aggregate)
    }
}

/// The answer of [`Scheduler::next_batch`].
pub(crate) enum Batch {
    Ready(Vec<Delivery>),
    /// The batch waits for more messages until this time.
    Filling(Instant),
    /// The next message, if there is one, is handled singly.
    None,
}

#[derive(Debug, Default)]
struct AggregateQueue {
    busy: bool,
    queue: VecDeque<Delivery>,
}

#[derive(Debug, Default)]
pub(crate) struct Scheduler {
    aggregates: HashMap<Key, AggregateQueue>,
    /// The aggregate and arrival time of each waiting message, by delivery tag. The first entry is usually the next
    /// to be handled, so a large prefetch does not slow the search down.
    waiting: BTreeMap<u64, (Key, Instant)>,
}

impl Scheduler {
    pub(crate) fn push(&mut self, delivery: Delivery) {
        let key = delivery.key();
        self.waiting.insert(delivery.tag, (key.clone(), delivery.since));
        self.aggregates.entry(key).or_default().queue.push_back(delivery);
    }

    /// Takes the next message that is due. Its aggregate stays busy until the message is settled or rescheduled.
    pub(crate) fn next(&mut self, now: Instant) -> Option<(Key, Delivery)> {
        // If nothing is due, a few busy aggregates may have many waiting messages. This avoids visiting them all.
        if self.aggregates.values().all(|aggregate| aggregate.next(now).is_none()) {
            return None;
        }
        let tag = self
            .waiting
            .iter()
            .find_map(|(tag, (key, _))| (self.aggregates[key].next(now)?.tag == *tag).then_some(*tag))?;
        let (key, _) = self.waiting.remove(&tag)?;
        let aggregate = self.aggregate(&key);
        let delivery = Delivery { batchable: false, ..aggregate.queue.pop_front()? };
        aggregate.busy = true;
        Some((key, delivery))
    }

    /// Takes the due messages that can share a transaction, in delivery order. Their aggregates stay busy until
    /// [`Self::finish_batch`].
    pub(crate) fn next_batch(&mut self, now: Instant, limits: Batches) -> Batch {
        let mut tags = Vec::new();
        let mut taken = HashMap::<&Key, usize>::new();
        let mut may_grow = true;
        for (tag, (key, _)) in &self.waiting {
            let aggregate = &self.aggregates[key];
            let position = taken.entry(key).or_default();
            let next = if *position == 0 { aggregate.next(now) } else { aggregate.queue.get(*position) };
            let Some(delivery) = next.filter(|delivery| delivery.tag == *tag) else { continue };
            if delivery.batchable && tags.len() < limits.size {
                *position += 1;
                may_grow &= !delivery.left_over;
                tags.push(*tag);
            } else {
                may_grow = false;
                break;
            }
        }
        let Some(first) = tags.first() else { return Batch::None };
        let full_at = self.waiting[first].1 + limits.wait;
        if may_grow && tags.len() < limits.size && now < full_at {
            return Batch::Filling(full_at);
        }
        if tags.len() == 1 {
            return Batch::None;
        }
        let batch = tags.iter().filter_map(|tag| {
            let (key, _) = self.waiting.remove(tag)?;
            let aggregate = self.aggregate(&key);
            aggregate.busy = true;
            Some(Delivery { left_over: true, ..aggregate.queue.pop_front()? })
        });
        Batch::Ready(batch.collect())
    }

    /// Frees the aggregates of a batch whose first `committed` messages are settled. The others are queued again.
    pub(crate) fn finish_batch(&mut self, batch: Vec<Delivery>, committed: usize) {
        let mut by_aggregate = HashMap::<Key, Vec<Delivery>>::new();
        for (index, delivery) in batch.into_iter().enumerate() {
            by_aggregate.entry(delivery.key()).or_default().extend((index >= committed).then_some(delivery));
        }
        for (key, remaining) in by_aggregate {
            if remaining.is_empty() {
                self.settled(&key);
            } else {
                self.reschedule(&key, remaining);
            }
        }
    }

    /// The next time at which a retry is due.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.aggregates.values().filter_map(AggregateQueue::deadline).min()
    }

    /// When the oldest waiting message was received.
    pub(crate) fn oldest(&self) -> Option<Instant> {
        self.waiting.first_key_value().map(|(_, (_, since))| *since)
    }

    /// Finishes the aggregate's current message.
    pub(crate) fn settled(&mut self, key: &Key) {
        let aggregate = self.aggregate(key);
        aggregate.busy = false;
        if aggregate.queue.is_empty() {
            self.aggregates.remove(key);
        }
    }

    /// Puts messages back at the front of their aggregate's queue, in the given order.
    pub(crate) fn reschedule(&mut self, key: &Key, deliveries: Vec<Delivery>) {
        self.waiting.extend(deliveries.iter().map(|delivery| (delivery.tag, (key.clone(), delivery.since))));
        let aggregate = self.aggregate(key);
        aggregate.busy = false;
        for delivery in deliveries.into_iter().rev() {
            aggregate.queue.push_front(delivery);
        }
    }

    fn aggregate(&mut self, key: &Key) -> &mut AggregateQueue {
        self.aggregates.get_mut(key).expect("an aggregate with an unsettled message has a queue")
    }
}

impl AggregateQueue {
    fn next(&self, now: Instant) -> Option<&Delivery> {
        self.queue.front().filter(|delivery| !self.busy && delivery.job.due <= now)
    }

    fn deadline(&self) -> Option<Instant> {
        // A new message needs no timer: it starts at once, or waits for its batch to fill.
        self.queue
            .front()
            .filter(|delivery| !self.busy && !delivery.batchable)
            .map(|delivery| delivery.job.due)
    }
}
