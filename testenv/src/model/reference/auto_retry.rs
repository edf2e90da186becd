//! What `quarantine.auto_retry` does, as "Automatic retry" in `docs/quarantine.md` describes it.

use super::choices::Choices;
use super::relay::Unit;
use super::{Events, Process, Relay};
use crate::model::lifecycle::State;
use crate::model::step::{Feature, Reason, Route, Setup};

impl Relay {
    /// Retries the aggregates whose route is bound again, and returns whether there were any.
    pub(super) fn retry_automatically(
        &mut self,
        setup: &Setup,
        events: &Events,
        choices: &mut Choices,
    ) -> bool {
        let mut has_retried = false;
        for &route in Route::ALL {
            let mut units = self.failed_on(route, State::Quarantined, setup, events);
            if units.is_empty() || self.unbound.contains(&route) {
                continue;
            }
            // The relay retries one aggregate of its own choice, and the others only once that one is delivered.
            if self.full.contains(&route) {
                if !self.failed_on(route, State::Retrying, setup, events).is_empty() {
                    continue;
                }
                units = vec![units.swap_remove(choices.below(units.len()))];
            }
            for at in units.into_iter().flatten() {
                self.items[at].state = State::Retrying;
            }
            has_retried = true;
        }
        has_retried
    }

    /// The relay keeps testing each unbound route, so a step may find one aggregate of that route retrying.
    pub(super) fn race_automatic_retry(&mut self, setup: &Setup, events: &Events, choices: &mut Choices) {
        if self.process != Process::Running {
            return;
        }
        for route in self.unbound.clone() {
            let units = self.failed_on(route, State::Quarantined, setup, events);
            if let Some(chosen) = choices.below(units.len() + 1).checked_sub(1) {
                for &at in &units[chosen] {
                    self.items[at].state = State::Retrying;
                }
            }
        }
    }

    /// The units in `state` that an automatic retry covers, and whose first event has failed on `route`.
    fn failed_on(&self, route: Route, state: State, setup: &Setup, events: &Events) -> Vec<Unit> {
        if !setup.has(Feature::AutoRetry) {
            return Vec::new();
        }
        let is_covered = |&at: &usize| {
            matches!(self.items[at].reason, Reason::Unrouted | Reason::Follower) && !self.items[at].is_parked
        };
        let mut units = self.units();
        units.retain(|unit| {
            // If an operator has discarded the event that failed, the first one is now a follower.
            let first = &self.items[unit[0]];
            (first.state, first.reason, events[&first.event].route) == (state, Reason::Unrouted, route)
                && unit.iter().all(is_covered)
        });
        units
    }
}
