//! Tracks failing routes: pairs of exchange and routing key whose messages are returned, refused or
//! not confirmed.
//!
//! Only one event at a time, the *probe*, is sent on a failing route, so that the route cannot occupy all
//! lanes. Its other events wait. Once an event has used up its attempts the route is *given up*, and its
//! events are quarantined without being sent. One confirm restores the route.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::aggregates::AggregateId;
use crate::message::{Message, Reason};
use crate::pgoutput::Position;

/// Bounds memory. Events on additional failing routes back off individually.
const ROUTES_MAX: usize = 4096;

#[derive(Debug)]
struct Route {
    reason: Reason,
    /// An event on this route has used up its attempts.
    given_up: bool,
    /// The probe that is in flight or about to be sent.
    probe: Option<Position>,
    /// The probe was started before a hold ended, so it may have reached the broker before the fix.
    probe_is_stale: bool,
    /// When the next probe may be sent.
    due: Duration,
    waiters: VecDeque<AggregateId>,
}

/// The state of a failing route as it affects one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RouteStatus {
    /// This message is the probe.
    Probe,
    /// The message must wait for a probe.
    Wait,
    /// The route is given up and no probe is due.
    GivenUp(Reason),
}

/// The failing routes, by exchange and routing key.
#[derive(Debug, Default)]
pub(super) struct Routes {
    /// Sorted maps keep the simulation deterministic.
    failing: BTreeMap<Arc<str>, BTreeMap<Box<str>, Route>>,
    len: usize,
    /// A lower bound for the time of the next probe.
    earliest: Option<Duration>,
}

impl Routes {
    /// Returns `None` if the message's route is not known to be failing.
    pub(super) fn status(&self, message: &Message, now: Duration) -> Option<RouteStatus> {
        let route = self.route(message)?;
        Some(if route.probe == Some(message.position) {
            RouteStatus::Probe
        } else if route.given_up && route.probe.is_none() && now < route.due {
            RouteStatus::GivenUp(route.reason)
        } else {
            RouteStatus::Wait
        })
    }

    pub(super) fn is_given_up(&self, message: &Message, reason: Reason) -> bool {
        self.route(message).is_some_and(|route| route.given_up && route.reason == reason)
    }

    /// Records a failure on the message's route and delays the next probe until `due`.
    pub(super) fn failed(
        &mut self,
        message: &Message,
        reason: Reason,
        due: Duration,
        give_up: bool,
    ) -> RouteUpdate {
        let changed = self.route(message).is_none_or(|route| give_up && !route.given_up);
        let Some(route) = self.track(message, reason, due) else {
            return RouteUpdate { tracked: false, changed: false, woken: VecDeque::new() };
        };
        if route.probe == Some(message.position) {
            route.probe = None;
        }
        route.reason = reason;
        route.given_up |= give_up;
        route.due = route.due.max(due);
        let woken = if route.given_up { std::mem::take(&mut route.waiters) } else { VecDeque::new() };
        RouteUpdate { tracked: true, changed, woken }
    }

    /// Treats a message whose confirm is late as its route's probe, so that no others are sent meanwhile.
    pub(super) fn stalled(&mut self, message: &Message, now: Duration) {
        if let Some(route) = self.track(message, Reason::Unconfirmed, now) {
            route.probe.get_or_insert(message.position);
        }
    }

    /// If `message` is the probe, lets another event probe instead.
    pub(super) fn cancel_probe(&mut self, message: &Message) {
        if let Some(route) = self.route_mut(message).filter(|route| route.probe == Some(message.position)) {
            route.probe = None;
            let due = route.due;
            self.wake_by(due);
        }
    }

    /// Restores the message's route and returns the aggregates that were waiting for it.
    pub(super) fn confirmed(&mut self, message: &Message) -> VecDeque<AggregateId> {
        let Some(routes) = self.failing.get_mut(&message.exchange) else { return VecDeque::new() };
        let Some(route) = routes.remove(message.routing_key()) else { return VecDeque::new() };
        if routes.is_empty() {
            self.failing.remove(&message.exchange);
        }
        self.len -= 1;
        route.waiters
    }

    /// Makes the aggregate whose head is `message` wait for its route. With `first` it provides the next
    /// probe. Returns false if the route is not failing.
    pub(super) fn wait(&mut self, message: &Message, id: AggregateId, first: bool) -> bool {
        let Some(route) = self.route_mut(message) else { return false };
        if first {
            route.waiters.push_front(id);
        } else {
            route.waiters.push_back(id);
        }
        let due = route.due;
        self.wake_by(due);
        true
    }

    /// The aggregates that wait for a route.
    pub(super) fn waiters(&self) -> impl Iterator<Item = AggregateId> {
        self.failing.values().flat_map(BTreeMap::values).flat_map(|route| &route.waiters).copied()
    }

    /// Whether the message's route is failing because no queue is bound for it.
    pub(super) fn is_unrouted(&self, message: &Message) -> bool {
        self.route(message).is_some_and(|route| route.reason == Reason::Unrouted)
    }

    /// Why the message's route has failed, unless its next probe is due.
    pub(super) fn recent_failure(&self, message: &Message, now: Duration) -> Option<Reason> {
        self.route(message).filter(|route| now < route.due).map(|route| route.reason)
    }

    /// Removes and returns the aggregates that wait for the message's route.
    pub(super) fn take_waiters(&mut self, message: &Message) -> VecDeque<AggregateId> {
        self.route_mut(message).map_or_default(|route| std::mem::take(&mut route.waiters))
    }

    pub(super) fn remove_waiters(&mut self, ids: &BTreeSet<AggregateId>) {
        for route in self.failing.values_mut().flat_map(BTreeMap::values_mut) {
            route.waiters.retain(|id| !ids.contains(id));
        }
    }

    /// Removes and returns one waiting aggregate for each route whose probe is due. The caller must pass each
    /// head to [`Routes::start_probe`]. Routes that do not confirm are probed only with `has_spare_channel`.
    pub(super) fn due(&mut self, now: Duration, has_spare_channel: bool) -> Vec<AggregateId> {
        let mut due = Vec::new();
        if self.earliest.is_none_or(|earliest| now < earliest) {
            return due;
        }
        self.earliest = None;
        for route in self.failing.values_mut().flat_map(BTreeMap::values_mut) {
            if route.probe.is_some() || route.waiters.is_empty() {
                continue;
            }
            let allowed = has_spare_channel || route.reason != Reason::Unconfirmed;
            if route.due <= now && allowed {
                due.extend(route.waiters.pop_front());
            } else {
                // Without a spare channel, check again shortly.
                let next = if allowed { route.due } else { route.due.max(now + Duration::from_millis(100)) };
                self.earliest = Some(self.earliest.map_or(next, |earliest| earliest.min(next)));
            }
        }
        due
    }

    pub(super) fn start_probe(&mut self, message: &Message) {
        if let Some(route) = self.route_mut(message) {
            route.probe = Some(message.position);
            route.probe_is_stale = false;
        }
    }

    /// When [`Routes::due`] should be called next.
    pub(super) fn deadline(&self) -> Option<Duration> {
        self.earliest
    }

    /// Makes every route's next probe due.
    pub(super) fn probe_now(&mut self, now: Duration) {
        for route in self.failing.values_mut().flat_map(BTreeMap::values_mut) {
            route.due = route.due.min(now);
        }
        self.wake_by(now);
    }

    /// Schedules a new probe of each failing route. A route that was given up must fail that probe before any
    /// more of its events are quarantined.
    pub(super) fn on_hold_ended(&mut self, now: Duration) {
        for route in self.failing.values_mut().flat_map(BTreeMap::values_mut) {
            route.probe_is_stale = route.given_up && route.probe.is_some();
        }
        self.probe_now(now);
    }

    pub(super) fn is_stale_probe(&self, message: &Message) -> bool {
        self.route(message).is_some_and(|route| route.probe_is_stale && route.probe == Some(message.position))
    }

    /// Forgets probes and waiters at the end of a replication session. The routes remain marked as failing.
    pub(super) fn discard_session(&mut self) {
        for route in self.failing.values_mut().flat_map(BTreeMap::values_mut) {
            (route.probe, route.waiters) = (None, VecDeque::new());
        }
        self.earliest = None;
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    fn wake_by(&mut self, due: Duration) {
        self.earliest = Some(self.earliest.map_or(due, |earliest| earliest.min(due)));
    }

    fn route(&self, message: &Message) -> Option<&Route> {
        self.failing.get(&message.exchange)?.get(message.routing_key())
    }

    fn route_mut(&mut self, message: &Message) -> Option<&mut Route> {
        self.failing.get_mut(&message.exchange)?.get_mut(message.routing_key())
    }

    fn track(&mut self, message: &Message, reason: Reason, due: Duration) -> Option<&mut Route> {
        if self.route(message).is_none() {
            if self.len >= ROUTES_MAX {
                return None;
            }
            let route = Route {
                reason,
                given_up: false,
                probe: None,
                probe_is_stale: false,
                due,
                waiters: VecDeque::new(),
            };
            let routes = self.failing.entry(Arc::clone(&message.exchange)).or_default();
            routes.insert(message.routing_key().into(), route);
            self.len += 1;
        }
        self.route_mut(message)
    }
}

/// The result of [`Routes::failed`].
#[derive(Debug)]
pub(super) struct RouteUpdate {
    /// False if [`ROUTES_MAX`] was reached, in which case the event must back off by itself.
    pub(super) tracked: bool,
    /// The route has just started failing or has just been given up.
    pub(super) changed: bool,
    /// The aggregates that stop waiting because the route is given up.
    pub(super) woken: VecDeque<AggregateId>,
}
