//! Limits how fast events are sent again on a route that has a full queue.
//!
//! RabbitMQ rejects a message if any queue of its route is full, but the other queues keep it. Every rejected attempt
//! is therefore a duplicate for them. After a nack, the *paced* events of the route wait in one line. One of them is
//! admitted after each pause, and each confirm admits a little more than one, so the rate follows the consumer's.
//!
//! The first attempt of a live event is not paced unless its aggregate is. It may be bound for other queues, or be
//! small enough for a queue that rejects a larger message.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::aggregates::AggregateId;
use crate::context::Backoff;
use crate::message::Message;

/// Bounds memory. On further routes, only each event's own backoff applies.
const ROUTES_MAX: usize = 4096;
/// An admission costs 4 units of credit and a confirm earns 5. When the queue is full again, about a quarter as many
/// messages are rejected as were confirmed since the last nack.
const ADMISSION_COST: u32 = 4;
const CONFIRM_CREDIT: u32 = 5;
/// The pause is this part of the time for which the route has confirmed nothing, within the limits of the backoff.
const PAUSE_DIVISOR: u32 = 50;
/// A route is no longer paced once it has confirmed messages for this long without a nack.
const RECOVERED_AFTER: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
struct Line {
    /// The time of the first nack.
    started: Duration,
    waiters: VecDeque<AggregateId>,
    credit: u32,
    /// When a waiter is admitted without credit.
    due: Duration,
    /// Until then, confirms earn no credit, because they may be older than the last nack.
    paused_until: Duration,
    /// The time of the first nack after the last confirm.
    rejecting_since: Option<Duration>,
    /// The time of the first confirm that has earned credit after the last nack.
    accepting_since: Option<Duration>,
}

impl Line {
    /// If the pause has ended, starts the next one and returns true. The caller then admits one aggregate.
    fn take_turn(&mut self, now: Duration, backoff: &Backoff) -> bool {
        if now < self.due {
            return false;
        }
        let rejecting = self.rejecting_since.map_or(Duration::ZERO, |since| now.saturating_sub(since));
        let pause = (rejecting / PAUSE_DIVISOR).max(backoff.first).min(backoff.max);
        (self.paused_until, self.due) = (now, now + pause);
        true
    }
}

/// The paced routes, by exchange and routing key. Sorted maps keep the simulation deterministic.
#[derive(Debug, Default)]
pub(super) struct Pacing {
    lines: BTreeMap<Arc<str>, BTreeMap<Box<str>, Line>>,
    len: usize,
    /// A lower bound for the time at which [`Self::due`] has work to do.
    earliest: Option<Duration>,
}

impl Pacing {
    pub(super) fn is_paced(&self, message: &Message) -> bool {
        self.lines.get(&message.exchange).is_some_and(|lines| lines.contains_key(message.routing_key()))
    }

    /// Whether the message's route is paced and has confirmed a message since its last pause.
    pub(super) fn is_accepting(&self, message: &Message) -> bool {
        let line = self.lines.get(&message.exchange).and_then(|lines| lines.get(message.routing_key()));
        line.is_some_and(|line| line.accepting_since.is_some())
    }

    /// Pauses the message's route. Returns for how long it has been paced, or zero if no aggregate waits for it.
    pub(super) fn on_nack(&mut self, message: &Message, now: Duration, backoff: &Backoff) -> Duration {
        if self.len < ROUTES_MAX && !self.is_paced(message) {
            let line = Line { started: now, ..Line::default() };
            self.lines
                .entry(Arc::clone(&message.exchange))
                .or_default()
                .insert(message.routing_key().into(), line);
            self.len += 1;
        }
        self.wake_by(now + backoff.first);
        let Some(line) = self.line(message) else { return Duration::ZERO };
        if line.rejecting_since.is_none() {
            (line.rejecting_since, line.due) = (Some(now), now + backoff.first);
        }
        (line.credit, line.accepting_since) = (0, None);
        line.paused_until = line.due;
        if line.waiters.is_empty() { Duration::ZERO } else { now.saturating_sub(line.started) }
    }

    /// Returns the aggregates that the confirm admits.
    pub(super) fn on_confirm(
        &mut self,
        message: &Message,
        now: Duration,
        backoff: &Backoff,
    ) -> VecDeque<AggregateId> {
        let Some(line) = self.line(message) else { return VecDeque::new() };
        let soon = now + backoff.first;
        (line.rejecting_since, line.paused_until, line.due) =
            (None, line.paused_until.min(soon), line.due.min(soon));
        let mut admitted = VecDeque::new();
        if line.paused_until <= now {
            if *line.accepting_since.get_or_insert(now) + RECOVERED_AFTER <= now {
                return self.remove(message);
            }
            line.credit = line.credit.saturating_add(CONFIRM_CREDIT);
            while line.credit >= ADMISSION_COST
                && let Some(id) = line.waiters.pop_front()
            {
                line.credit -= ADMISSION_COST;
                admitted.push_back(id);
            }
        }
        self.wake_by(soon);
        admitted
    }

    /// Puts the aggregate whose head is `message` in line. Returns false if it is admitted at once.
    pub(super) fn wait(
        &mut self,
        message: &Message,
        id: AggregateId,
        now: Duration,
        backoff: &Backoff,
    ) -> bool {
        let Some(line) = self.line(message) else { return false };
        if line.credit >= ADMISSION_COST {
            line.credit -= ADMISSION_COST;
            return false;
        }
        if line.waiters.is_empty() && line.take_turn(now, backoff) {
            return false;
        }
        line.waiters.push_back(id);
        let due = line.due;
        self.wake_by(due);
        true
    }

    /// Admits one aggregate of each route whose pause has ended, and forgets the routes that are idle.
    pub(super) fn due(&mut self, now: Duration, backoff: &Backoff) -> Vec<AggregateId> {
        let mut admitted = Vec::new();
        if self.earliest.take_if(|earliest| *earliest <= now).is_none() {
            return admitted;
        }
        for line in self.lines.values_mut().flat_map(BTreeMap::values_mut) {
            if !line.waiters.is_empty() && line.take_turn(now, backoff) {
                admitted.extend(line.waiters.pop_front());
            }
            if !line.waiters.is_empty() {
                self.earliest = Some(self.earliest.map_or(line.due, |earliest| earliest.min(line.due)));
            }
        }
        // A rejected event joins the line only after its own backoff.
        self.lines.retain(|_, lines| {
            lines.retain(|_, line| !line.waiters.is_empty() || now < line.due + 2 * backoff.max);
            !lines.is_empty()
        });
        self.len = self.lines.values().map(BTreeMap::len).sum();
        admitted
    }

    /// Stops pacing the message's route, and returns its waiters.
    pub(super) fn remove(&mut self, message: &Message) -> VecDeque<AggregateId> {
        let line =
            self.lines.get_mut(&message.exchange).and_then(|lines| lines.remove(message.routing_key()));
        self.len -= usize::from(line.is_some());
        line.map_or_default(|line| line.waiters)
    }

    /// Ends every pause.
    pub(super) fn probe_now(&mut self, now: Duration) {
        for line in self.lines.values_mut().flat_map(BTreeMap::values_mut) {
            (line.paused_until, line.due) = (line.paused_until.min(now), line.due.min(now));
            self.earliest = Some(now);
        }
    }

    /// The aggregates in the lines that confirms do not move.
    pub(super) fn rejected(&self) -> impl Iterator<Item = AggregateId> {
        let stopped =
            self.lines.values().flat_map(BTreeMap::values).filter(|line| line.accepting_since.is_none());
        stopped.flat_map(|line| &line.waiters).copied()
    }

    pub(super) fn remove_waiters(&mut self, ids: &BTreeSet<AggregateId>) {
        for line in self.lines.values_mut().flat_map(BTreeMap::values_mut) {
            line.waiters.retain(|id| !ids.contains(id));
        }
    }

    /// When [`Self::due`] should be called next.
    pub(super) fn deadline(&self) -> Option<Duration> {
        self.earliest
    }

    fn line(&mut self, message: &Message) -> Option<&mut Line> {
        self.lines.get_mut(&message.exchange)?.get_mut(message.routing_key())
    }

    fn wake_by(&mut self, due: Duration) {
        self.earliest = Some(self.earliest.map_or(due, |earliest| earliest.min(due)));
    }
}
