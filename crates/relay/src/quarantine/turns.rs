//! Decides which units of waiting or released rows are read next.
//!
//! Units take turns. Those whose first event was rejected wait in one queue per route, from which a single *probe*
//! is read after each backoff. The whole queue is read again once a probe gets through.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crate::message::Message;
use crate::publish::{OutstandingEvent, Pace};
use crate::quarantine::row::Unit;

/// Bounds memory. All further routes share one queue.
const ROUTES_MAX: usize = 1024;

/// An exchange and a routing key, or `None` for the shared queue.
pub(super) type Route = Option<(Arc<str>, Box<str>)>;

/// How often the first event of a route has failed. A probe continues from these numbers, so that its backoff grows
/// and it runs out of attempts as it would in memory.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Failures {
    pub(super) failures: u32,
    pub(super) attempts: u32,
}

impl Failures {
    pub(super) fn of(head: &OutstandingEvent) -> Self {
        Self { failures: head.failures, attempts: head.attempts }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Gate {
    Open,
    /// The next probe is read at this time.
    Paused(Duration),
    Probing,
}

#[derive(Debug)]
struct RouteQueue {
    units: VecDeque<Unit>,
    gate: Gate,
    failures: Failures,
}

#[derive(Debug, Default)]
pub(super) struct Turns {
    /// The units that do not wait for a route.
    ready: VecDeque<Unit>,
    routes: BTreeMap<Route, RouteQueue>,
    /// The routes whose gate is open, in the order of their turns.
    open: VecDeque<Route>,
    probes: BTreeMap<Unit, Route>,
    /// A lower bound for the time of the next probe.
    earliest: Option<Duration>,
}

impl Turns {
    pub(super) fn push(&mut self, unit: Unit) {
        self.ready.push_back(unit);
    }

    /// Puts back a unit that was taken but not read.
    pub(super) fn push_front(&mut self, unit: Unit) {
        self.ready.push_front(unit);
    }

    /// The queue in which a unit waits whose first message is `message`.
    pub(super) fn route_of(&self, message: &Message) -> Route {
        let route = Some((Arc::clone(&message.exchange), message.routing_key().into()));
        if self.routes.len() < ROUTES_MAX || self.routes.contains_key(&route) { route } else { None }
    }

    /// If `unit` would only be rejected again, the route that it should wait for.
    pub(super) fn closed_route(&self, unit: Unit, first: &Message) -> Option<Route> {
        if self.routes.is_empty() || self.probes.contains_key(&unit) {
            return None;
        }
        let route = self.route_of(first);
        // The shared queue says nothing about a particular route.
        (route.is_some() && self.routes.get(&route)?.gate != Gate::Open).then_some(route)
    }

    /// Makes a unit wait for `route`. `retry_at` computes the time of the next probe from the number of failures.
    pub(super) fn reject(
        &mut self,
        unit: Unit,
        route: Route,
        seen: Failures,
        retry_at: impl FnOnce(u32) -> Duration,
    ) {
        let was_probe = self.probes.get(&unit) == Some(&route);
        if was_probe {
            self.probes.remove(&unit);
        } else {
            self.settle(unit);
        }
        self.open.retain(|open| *open != route);
        let attempts = if route.is_some() { seen.attempts } else { 0 };
        let new = || RouteQueue { units: VecDeque::new(), gate: Gate::Open, failures: Failures::default() };
        let queue = self.routes.entry(route).or_insert_with(new);
        queue.units.push_back(unit);
        queue.failures.failures = queue.failures.failures.max(seen.failures).max(1);
        queue.failures.attempts = queue.failures.attempts.max(attempts);
        if was_probe || queue.gate == Gate::Open {
            let until = retry_at(queue.failures.failures);
            queue.gate = Gate::Paused(until);
            self.earliest = Some(self.earliest.map_or(until, |earliest| earliest.min(until)));
        }
    }

    /// Records that a unit has made progress or has no rows. If it was a probe, this opens its route.
    pub(super) fn settle(&mut self, unit: Unit) {
        if let Some(route) = self.probes.remove(&unit)
            && let Some(queue) = self.routes.get_mut(&route)
        {
            (queue.gate, queue.failures) = (Gate::Open, Failures::default());
            self.open.push_back(route);
        }
    }

    /// Prepares the first event of a unit that was read. A probe has already waited for its route.
    pub(super) fn on_loaded(&self, unit: Unit, head: &mut OutstandingEvent) {
        if let Some(seen) = self.probe_failures(unit) {
            (head.failures, head.attempts, head.pace) = (seen.failures, seen.attempts, Pace::Admitted);
        }
    }

    /// The probes that have been taken and are neither settled nor rejected.
    pub(super) fn probes(&self) -> impl Iterator<Item = Unit> {
        self.probes.keys().copied()
    }

    /// Removes the units that wait for a route and that `keep` does not accept.
    pub(super) fn retain(&mut self, keep: impl Fn(&Unit) -> bool) {
        self.routes.retain(|_, queue| {
            queue.units.retain(&keep);
            !queue.units.is_empty() || !matches!(queue.gate, Gate::Paused(_))
        });
    }

    /// Ends the wait of the units that `is_wanted` accepts.
    pub(super) fn make_ready(&mut self, is_wanted: impl Fn(&Unit) -> bool) {
        let waiting = self.routes.values().flat_map(|queue| queue.units.iter().copied());
        self.ready.extend(waiting.filter(|unit| is_wanted(unit)));
        self.retain(|unit| !is_wanted(unit));
    }

    /// If `unit` is a probe, the failures of its route.
    fn probe_failures(&self, unit: Unit) -> Option<Failures> {
        Some(self.routes.get(self.probes.get(&unit)?)?.failures)
    }

    /// Makes the next probe of every route due.
    pub(super) fn probe_now(&mut self, now: Duration) {
        for queue in self.routes.values_mut().filter(|queue| matches!(queue.gate, Gate::Paused(_))) {
            queue.gate = Gate::Paused(now);
            self.earliest = Some(now);
        }
    }

    /// Removes up to `max` units: the probes that are due, and then ready units and those of open routes in turn.
    pub(super) fn take(&mut self, now: Duration, max: usize) -> Vec<Unit> {
        let mut units = Vec::new();
        if self.earliest.is_some_and(|earliest| earliest <= now) {
            self.take_probes(now, max, &mut units);
        }
        while units.len() < max && !(self.ready.is_empty() && self.open.is_empty()) {
            units.extend(self.ready.pop_front());
            if units.len() < max
                && let Some(route) = self.open.pop_front()
            {
                if let Some(unit) = self.routes.get_mut(&route).and_then(|queue| queue.units.pop_front()) {
                    units.push(unit);
                    self.open.push_back(route);
                } else {
                    self.routes.remove(&route);
                }
            }
        }
        units
    }

    fn take_probes(&mut self, now: Duration, max: usize, units: &mut Vec<Unit>) {
        self.earliest = None;
        for (route, queue) in &mut self.routes {
            let Gate::Paused(until) = queue.gate else { continue };
            if until <= now && units.len() < max {
                let unit = queue.units.pop_front().expect("a route is paused only with a unit");
                queue.gate = Gate::Probing;
                self.probes.insert(unit, route.clone());
                units.push(unit);
            } else {
                self.earliest = Some(self.earliest.map_or(until, |earliest| earliest.min(until)));
            }
        }
    }

    pub(super) fn deadline(&self) -> Option<Duration> {
        self.earliest
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::{AggregateHash, Parts};

    const SECOND: Duration = Duration::from_secs(1);

    fn unit(number: u8) -> Unit {
        Unit::Aggregate(AggregateHash([number; 16]))
    }

    fn reject(turns: &mut Turns, number: u8, now: Duration) {
        let route = Some(("orders".into(), "full".into()));
        turns.reject(unit(number), route, Failures { failures: 3, attempts: 2 }, |_| now + SECOND);
    }

    #[test]
    fn a_rejecting_route_gets_one_probe_per_backoff() {
        let mut turns = Turns::default();
        (1..=3).for_each(|number| reject(&mut turns, number, Duration::ZERO));
        turns.push(unit(9));
        assert_eq!(turns.take(Duration::ZERO, 10), [unit(9)]);
        assert_eq!(turns.take(SECOND, 10), [unit(1)]);
        assert_eq!(turns.probe_failures(unit(1)).map(|seen| seen.attempts), Some(2));
        assert_eq!(turns.take(SECOND * 5, 10), [], "the probe has no result yet");
        reject(&mut turns, 1, SECOND * 5);
        assert_eq!(turns.take(SECOND * 6, 10), [unit(2)]);
    }

    #[test]
    fn other_units_wait_for_a_rejecting_route_without_delaying_or_repeating_its_probe() {
        let parts = Parts { exchange: "orders".into(), routing_key: "full", ..Parts::default() };
        let message = Message::new(parts, &mut Vec::new()).unwrap();
        let is_closed = |turns: &Turns, number| turns.closed_route(unit(number), &message).is_some();
        let mut turns = Turns::default();
        reject(&mut turns, 1, Duration::ZERO);
        assert!(is_closed(&turns, 2));
        reject(&mut turns, 2, SECOND / 2);
        assert_eq!(turns.take(SECOND, 10), [unit(1)]);
        assert!(!is_closed(&turns, 1) && is_closed(&turns, 3));
        reject(&mut turns, 3, SECOND);
        assert_eq!(turns.take(SECOND * 5, 10), []);
        turns.settle(unit(1));
        assert!(!is_closed(&turns, 4));
        reject(&mut turns, 4, SECOND * 5);
        assert_eq!(turns.take(SECOND * 5, 10), [], "the route has failed again");
    }

    #[test]
    fn each_route_has_its_own_backoff_and_no_more_units_are_taken_than_were_asked_for() {
        let mut turns = Turns::default();
        for (number, seconds) in [(1, 1), (2, 1), (3, 9), (4, 1)] {
            let route = Some(("orders".into(), (number % 3).to_string().into()));
            turns.reject(unit(number), route, Failures::default(), |_| SECOND * seconds);
        }
        assert_eq!(turns.take(SECOND, 1), [unit(1)]);
        assert_eq!(turns.take(SECOND, 10), [unit(2)]);
        turns.settle(unit(1));
        turns.push(unit(9));
        assert_eq!(turns.take(SECOND, 1), [unit(9)]);
    }

    #[test]
    fn a_recovered_route_shares_the_reads_with_other_units() {
        let mut turns = Turns::default();
        (1..=4).for_each(|number| reject(&mut turns, number, Duration::ZERO));
        assert_eq!(turns.take(SECOND, 10), [unit(1)]);
        turns.settle(unit(1));
        turns.push(unit(8));
        turns.push(unit(9));
        assert_eq!(turns.take(SECOND, 10), [8, 2, 9, 3, 4].map(unit));
        assert!(turns.routes.is_empty());
    }
}
