//! Finds the aggregate whose ordering limits throughput, and the aggregate or route that fills the buffer.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Scheduler;
use super::aggregates::AggregateId;
use super::event::{OutstandingEvent, Pace};
use super::routes::RouteStatus;
use crate::context::Context;
use crate::message::{AggregateKey, Message, Reason};

/// A shorter queue is an ordinary burst, unless it fills half of the buffer.
const QUEUED_MIN: usize = 100;
/// If the longest queue holds less than one in this many outstanding events, no aggregate stands out.
const SHARE: usize = 16;

type Cause<'a> = (Option<&'a AggregateKey>, Option<&'a Message>);

/// A part of the buffer.
#[derive(Clone, Copy, Default)]
struct Usage {
    events: usize,
    bytes: usize,
}

impl Usage {
    fn add(&mut self, other: Usage) {
        self.events += other.events;
        self.bytes += other.bytes;
    }

    /// The part of the nearer in-flight limit that is used, in millionths.
    fn share(self, cx: &Context) -> u128 {
        let of = |used: usize, limit: usize| used as u128 * WHOLE / limit.max(1) as u128;
        of(self.events, cx.settings.in_flight_events).max(of(self.bytes, cx.settings.in_flight_bytes))
    }
}

/// The value of [`Usage::share`] for a full buffer.
const WHOLE: u128 = 1_000_000;

impl Scheduler {
    /// See [`Relay::bottleneck`](crate::Relay::bottleneck).
    pub(crate) fn bottleneck(&self, cx: &Context) -> Option<(Cause<'_>, Option<Reason>, usize)> {
        if !self.is_broker_ready() {
            return None;
        }
        let mut routes: BTreeMap<_, (&Message, Reason, Usage)> = BTreeMap::new();
        let (mut failing, mut held, mut flowing) = (Usage::default(), Vec::new(), Vec::new());
        for (id, (head, usage)) in self.buffer_by_aggregate() {
            match (head.failure.as_ref(), head.message().zip(self.retry_reason(head))) {
                (Some(failure), _) => held.push((id, failure.reason, usage)),
                (None, Some((message, reason))) => {
                    let route = (&*message.exchange, message.routing_key());
                    routes.entry(route).or_insert((message, reason, Usage::default())).2.add(usage);
                }
                (None, None) => {
                    flowing.push((id, usage));
                    continue;
                }
            }
            failing.add(usage);
        }
        let busiest = flowing.into_iter().max_by_key(|(_, usage)| usage.share(cx));
        // One full queue can be behind many routes, so the failing ones count together.
        let least = busiest.map_or(0, |(_, usage)| usage.share(cx)).max(WHOLE / SHARE as u128);
        if failing.share(cx) < least && !self.hold.blocks_new_events() {
            let (id, usage) = busiest.filter(|(_, usage)| self.is_busy(cx, *usage))?;
            return Some(((Some(self.aggregates.key(id)?), None), None, usage.events));
        }
        let routes =
            routes.into_values().map(|(message, reason, usage)| ((None, Some(message)), reason, usage));
        let held =
            held.into_iter().map(|(id, reason, usage)| ((self.aggregates.key(id), None), reason, usage));
        let (cause, reason, usage) = routes.chain(held).max_by_key(|(.., usage)| usage.share(cx))?;
        Some((cause, Some(reason), usage.events))
    }

    /// The oldest event of each aggregate, and the aggregate's part of the buffer.
    fn buffer_by_aggregate(&self) -> BTreeMap<AggregateId, (&OutstandingEvent, Usage)> {
        let mut aggregates = BTreeMap::new();
        // Events in flight are older than queued ones. Rows of the quarantine do not count against the limits.
        for (id, event) in self.windows.events().chain(self.aggregates.queued()) {
            let (_, usage) = aggregates.entry(id).or_insert((event, Usage::default()));
            if event.retried_row().is_none() {
                usage.add(Usage { events: 1, bytes: event.bytes });
            }
        }
        aggregates
    }

    /// Why the event or its route has failed, if it has.
    fn retry_reason(&self, event: &OutstandingEvent) -> Option<Reason> {
        let message = event.message()?;
        match (self.routes.status(message, Duration::ZERO), event) {
            (Some(RouteStatus::GivenUp(reason)), _) => Some(reason),
            (None, OutstandingEvent { failures: 0, pace, .. }) => {
                (*pace != Pace::Exempt && self.pacing.is_paced(message)).then_some(Reason::Nacked)
            }
            (None, OutstandingEvent { connections_closed: 1.., .. }) => Some(Reason::ConnectionClosed),
            (None, OutstandingEvent { attempts: 0, .. }) => Some(Reason::Nacked),
            (_, OutstandingEvent { send_alone: true, .. }) => Some(Reason::ChannelClosed),
            (Some(_), _) if !self.routes.is_unrouted(message) => Some(Reason::Unconfirmed),
            _ => Some(Reason::Unrouted),
        }
    }

    /// Whether an aggregate of this size stands out, and only its own order holds it up.
    fn is_busy(&self, cx: &Context, usage: Usage) -> bool {
        let share = usage.share(cx);
        let stands_out = (usage.events >= QUEUED_MIN && share * SHARE as u128 >= WHOLE)
            || (usage.events > 1 && share * 2 >= WHOLE);
        stands_out && self.has_spare_capacity(cx)
    }

    /// While whole windows wait for a lane, the broker or the rate limit is the bottleneck.
    fn has_spare_capacity(&self, cx: &Context) -> bool {
        self.is_broker_ready()
            && self.aggregates.ready_len() < cx.settings.window_events
            && self.rate.deadline().is_none()
    }

    /// Returns the aggregate with the longest queue, if that queue waits only for the aggregate's own confirms.
    pub(crate) fn limiting_aggregate(&self, cx: &Context) -> Option<(&AggregateKey, usize)> {
        let settings = &cx.settings;
        if !self.has_spare_capacity(cx) {
            return None;
        }
        let id = self.windows.flowing_aggregates().max_by_key(|id| self.aggregates.queue_len(*id))?;
        let queued = self.aggregates.queue_len(id);
        let long = QUEUED_MIN.max(settings.events_per_key).min(settings.in_flight_events.div_ceil(2));
        let stands_out = queued >= long && queued * SHARE >= cx.buffer.events;
        self.aggregates.key(id).filter(|_| stands_out).map(|key| (key, queued))
    }
}
