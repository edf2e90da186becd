//! Decides which events are published when, and keeps the events of each aggregate in order.
//!
//! Each aggregate is a FIFO queue, whose first event is its *head*. A *window* is a batch of heads, and a *lane* is
//! the capacity for one window in flight. An aggregate with an event in flight is not eligible for another window,
//! so a rejected event cannot be overtaken.
//!
//! Only `events_per_key` above 1 relaxes this. A window that holds a single aggregate can then have a *successor*,
//! which the publisher sends on the same channel without waiting for confirms.

mod aggregates;
mod bottleneck;
mod close_code;
mod event;
mod exchanges;
mod hold;
mod lanes;
mod next_window;
mod observe;
mod pacing;
mod protocol;
mod rate;
mod ready;
mod result;
mod routes;
mod windows;
mod withdraw;

use std::collections::VecDeque;
use std::time::Duration;

use crate::context::{Context, HoldCause, QuarantineScope, Settings};
use crate::message::{AggregateKey, Message};
use crate::pgoutput::Position;

use aggregates::{Aggregates, Next, SendClass};
use exchanges::Exchanges;
use hold::Hold;
use lanes::Lanes;
use pacing::Pacing;
use rate::RateLimiter;
use routes::Routes;
use windows::Windows;

pub(crate) use aggregates::AggregateId;
pub use close_code::CloseCause;
pub(crate) use event::{AckTarget, DeliveryFailure, OutstandingEvent, Pace, RetriedRow};
pub use protocol::{Broker, BrokerLimits, PublishResult, Verdict, Window, WindowEnd, WindowId};

/// How many windows per lane are read ahead of the broker.
const WINDOWS_AHEAD: usize = 2;

/// Owns each event from the moment it is queued until it is delivered or withdrawn for the quarantine.
#[derive(Debug)]
pub(crate) struct Scheduler {
    broker: Broker,
    aggregates: Aggregates,
    windows: Windows,
    lanes: Lanes,
    /// When a partial window that was held back may take an extra lane.
    paced_until: Option<Duration>,
    routes: Routes,
    pacing: Pacing,
    exchanges: Exchanges,
    rate: RateLimiter,
    hold: Hold,
    /// Alternates between windows, so that neither retries nor new events starve.
    retries_first: bool,
    /// The number of confirmed messages. A change shows that the broker works.
    confirms: u64,
    /// The erased events of which the broker has confirmed a message.
    erased_confirms: Vec<Position>,
    /// Send one ordinary window before the next message that may have closed the connection, to find out
    /// whether the broker works.
    others_first: bool,
    /// The connection was closed by an error that may affect every message.
    broker_is_suspect: bool,
}

/// The scheduler's part of a status snapshot.
pub(crate) struct SchedulerStats {
    pub(crate) broker: Broker,
    pub(crate) aggregates: usize,
    pub(crate) held_events: usize,
    pub(crate) hold: Option<HoldCause>,
    pub(crate) failing_routes: usize,
    pub(crate) windows: usize,
    pub(crate) detached_windows: usize,
}

impl Scheduler {
    pub(crate) fn new(settings: &Settings) -> Self {
        Self {
            broker: Broker::Down,
            aggregates: Aggregates::default(),
            windows: Windows::default(),
            lanes: Lanes::new(settings.lanes, settings.extra_lanes, settings.window_events),
            paced_until: None,
            routes: Routes::default(),
            pacing: Pacing::default(),
            exchanges: Exchanges::new(settings.mapping.exchange.constant().unwrap_or_default().into()),
            rate: RateLimiter::new(settings.events_per_second),
            hold: Hold::new(settings.scope == QuarantineScope::Halt, settings.burst_events),
            retries_first: false,
            confirms: 0,
            erased_confirms: Vec::new(),
            others_first: false,
            broker_is_suspect: false,
        }
    }

    /// Discards all events for a new replication session. Failing routes and busy lanes are remembered.
    pub(crate) fn reset(&mut self) {
        self.aggregates = Aggregates::default();
        self.windows.discard_session();
        self.routes.discard_session();
        self.pacing = Pacing::default();
        self.exchanges.clear();
        self.hold.events = 0;
    }

    /// Queues an event behind the others of its aggregate. An event without a key is not ordered.
    pub(crate) fn push(&mut self, key: Option<AggregateKey>, event: OutstandingEvent) {
        self.aggregates.push(key, event);
    }

    /// Queues events that are ordered only among themselves.
    pub(crate) fn push_sequence(&mut self, events: VecDeque<OutstandingEvent>) {
        self.aggregates.insert(None, events);
    }

    pub(crate) fn on_broker_state(&mut self, now: Duration, broker: Broker) {
        if matches!((self.broker, broker), (Broker::Down, Broker::Ready(_))) {
            // Queues and bindings may have changed during the outage.
            self.probe_routes_now(now);
            self.others_first = std::mem::take(&mut self.broker_is_suspect);
        }
        self.broker = broker;
        if broker == Broker::Down {
            self.lanes.on_disconnect();
            self.aggregates.resume_all(self.exchanges.clear());
            for (id, event) in self.windows.take_all().flat_map(|window| window.items).flatten() {
                if let Some(message) = event.message() {
                    self.routes.cancel_probe(message);
                }
                self.aggregates.requeue(id, event, Next::Ready);
            }
        }
    }

    /// Makes aggregates eligible again whose backoff has expired.
    pub(crate) fn wake(&mut self, now: Duration) {
        self.aggregates.wake(now);
    }

    /// Makes the next probe of every failing or paced route due.
    pub(crate) fn probe_routes_now(&mut self, now: Duration) {
        self.routes.probe_now(now);
        self.pacing.probe_now(now);
    }

    /// Lets each paced route send one event at once.
    pub(crate) fn end_pauses(&mut self, now: Duration) {
        self.pacing.probe_now(now);
    }

    /// Schedules one waiting event of each failing or paced route whose probe is due.
    pub(crate) fn start_probes(&mut self, cx: &Context, now: Duration) {
        if !self.is_broker_ready() {
            return;
        }
        self.aggregates.admit(self.pacing.due(now, &cx.settings.backoff));
        // Probing a route that never confirms occupies a channel until the confirm timeout.
        let has_spare_channel = self.windows.detached() < (cx.settings.lanes / 2).max(1);
        for id in self.routes.due(now, has_spare_channel) {
            if let Some(message) = self.aggregates.head(id).message() {
                self.routes.start_probe(message);
            }
            self.aggregates.resume(id, Next::Alone);
        }
    }

    /// Whether [`Self::next_undeliverable`] or [`Self::start_probes`] has work to do.
    pub(crate) fn has_undecided_events(&self, now: Duration) -> bool {
        let probe_is_due = self.is_broker_ready()
            && [self.routes.deadline(), self.pacing.deadline()].into_iter().flatten().any(|due| due <= now);
        self.aggregates.has_undecided_heads() || probe_is_due
    }

    pub(crate) fn deadline(&self, cx: &Context) -> Option<Duration> {
        let has_lane = self.is_broker_ready() && self.windows.load().lanes < cx.settings.lanes;
        let sends = [self.routes.deadline(), self.pacing.deadline(), self.rate.deadline()]
            .into_iter()
            .filter(|_| has_lane);
        sends.chain([self.aggregates.deadline(), self.paced_until]).flatten().min()
    }

    pub(crate) fn is_broker_ready(&self) -> bool {
        matches!(self.broker, Broker::Ready(_))
    }

    /// Whether reading further ahead would only cost memory. This is false while nothing can be published,
    /// because an operator's request may be next in the stream.
    pub(crate) fn has_enough_queued(&self, settings: &Settings) -> bool {
        let is_publishing = self.is_broker_ready() && !self.hold.blocks_new_events();
        is_publishing
            && self.aggregates.ready_len() >= WINDOWS_AHEAD * settings.lanes * settings.window_events
    }

    /// Whether no confirm is awaited and nothing but retries could be published.
    pub(crate) fn is_idle(&self) -> bool {
        let has = |class| self.aggregates.has(class);
        let new = has(SendClass::New) && !self.hold.blocks_new_events();
        let alone = has(SendClass::AloneOnChannel) || has(SendClass::AloneOnConnection);
        let can_publish = self.is_broker_ready() && (new || alone);
        self.windows.unanswered() == 0 && !can_publish
    }

    pub(crate) fn partly_delivered(&self) -> usize {
        self.aggregates.queued().filter(|(_, event)| event.messages_delivered > 0).count()
    }

    pub(crate) fn stats(&self) -> SchedulerStats {
        SchedulerStats {
            broker: self.broker,
            aggregates: self.aggregates.len(),
            held_events: self.hold.events,
            hold: self.hold.active(),
            failing_routes: self.routes.len(),
            windows: self.windows.len(),
            detached_windows: self.windows.detached(),
        }
    }

    /// Makes the aggregate wait for its head's route, unless that route has recovered.
    fn wait_for_route(&mut self, id: AggregateId) {
        let head = self.aggregates.head(id);
        if !head.message().is_some_and(|message| self.routes.wait(message, id, head.attempts > 0)) {
            self.aggregates.resume(id, Next::Ready);
        }
    }

    /// If `message` was probing its route or exchange, lets another event take over.
    fn cancel_probes(&mut self, message: &Message) {
        self.routes.cancel_probe(message);
        self.aggregates.resume_all(self.exchanges.cancel_probe(message));
    }
}
