//! A decision that is made while something else happens to the selected events or their aggregate.
//!
//! Either may come first, and the decision may also find a message at the broker. In each outcome, an event is either
//! reported as stopped and never arrives, or it arrives and is not reported as stopped.

use std::collections::BTreeSet;

use super::choices::Choices;
use super::commands::is_match;
use super::refusal::{Accepted, TOO_MANY_OUTCOMES, determined, possible};
use super::{EventId, Events, Item, Model, Process, Relay, Wait};
use crate::model::lifecycle::{Command, State};
use crate::model::step::{
    Activity, Aggregate, BURST, DatabaseAction, Decision, Feature, Label, MANY, QueueAction, RelayAction,
    RelayName, Request, Route, Selector, Setup, Shape,
};

impl Model {
    /// A race needs a running relay, and an event that the decision would stop.
    pub(super) fn can_race(
        &self,
        decision: Decision,
        name: RelayName,
        selector: Selector,
        activity: Activity,
    ) -> bool {
        let can_happen = match activity {
            // A selector that includes the new events would stop as many of them as happen to be committed.
            Activity::Emit(label, aggregate, _) => {
                self.is_new(label) && selector != Selector::All && selector != Selector::Aggregate(aggregate)
            }
            Activity::Takeover => self.setup.has(Feature::Standby),
            Activity::Drain(_) | Activity::Bind(_) | Activity::FallDue => true,
        };
        can_happen
            && self.relay(name).process == Process::Running
            && !self.stoppable(decision, name, selector).is_empty()
    }

    pub(super) fn decide_during(
        &mut self,
        decision: Decision,
        name: RelayName,
        selector: Selector,
        activity: Activity,
    ) -> Accepted {
        let selected = self.stoppable(decision, name, selector);
        let labels: Vec<_> = selected.iter().map(|&at| self.relay(name).items[at].event.0).collect();
        match activity {
            Activity::Emit(label, aggregate, route) => {
                if self.choices.either() {
                    self.decide(decision, name, selector)?;
                    self.settle()?;
                    // The relay may read the new events before it learns that their aggregate is free.
                    for relay in &mut self.relays {
                        let stopped = relay.items.iter().filter(|item| labels.contains(&item.event.0));
                        relay.discarded.extend(stopped.filter_map(|item| item.key));
                    }
                    self.emit_burst(label, aggregate, route);
                } else {
                    self.emit_burst(label, aggregate, route);
                    self.settle()?;
                    self.decide(decision, name, selector)?;
                }
                self.touched.insert(label);
            }
            Activity::Takeover => {
                self.decide(decision, name, selector)?;
                if decision == Decision::Cancel {
                    self.expect_unstored_timers(Command::Cancel, name, selector, false);
                }
                self.change_relay(RelayAction::Takeover, name)?;
            }
            Activity::Drain(route) => {
                self.change_queue(QueueAction::Drain, name, route)?;
                self.decide_during_delivery(decision, name, selector)?;
            }
            Activity::Bind(route) => {
                self.change_queue(QueueAction::Bind, name, route)?;
                self.decide_during_delivery(decision, name, selector)?;
            }
            Activity::FallDue => {
                self.change_database(DatabaseAction::FallDue)?;
                self.decide_during_delivery(decision, name, selector)?;
            }
        }
        self.touched.extend(labels);
        Ok(())
    }

    /// Decides at any moment of the deliveries that have just become possible.
    fn decide_during_delivery(
        &mut self,
        decision: Decision,
        name: RelayName,
        selector: Selector,
    ) -> Accepted {
        let before = self.stoppable(decision, name, selector);
        let named = self.events.values().filter(|event| is_match(event, selector));
        let named: BTreeSet<_> = named.map(|event| event.id).collect();
        for relay in &mut self.relays {
            relay.advance(&named, &self.setup, &self.events, &mut self.choices)?;
        }
        let after = self.stoppable(decision, name, selector);
        let escaped = before.iter().filter(|at| after.binary_search(at).is_err()).count();
        self.decide(decision, name, selector)?;
        // The command may have selected some of the events that have escaped it, and must then say that it was late.
        let late = if decision == Decision::Erase { 0 } else { self.choices.below(escaped + 1) };
        if late > 0 {
            let events = ("/events", after.len() + late);
            self.report.counts = match decision {
                Decision::Cancel => vec![events, ("/cancelled", after.len())],
                _ => vec![events, ("/became/discarded", after.len()), ("/became/delivered", late)],
            };
            (self.report.wait, self.report.fails) = (Wait::Fully, true);
        }
        Ok(())
    }

    fn decide(&mut self, decision: Decision, name: RelayName, selector: Selector) -> Accepted {
        match decision {
            Decision::Discard => self.request(Request::Discard, name, selector),
            Decision::Cancel => self.request(Request::Cancel, name, selector),
            Decision::Erase => self.erase(selector),
        }
    }

    /// The indexes of the items that the decision would stop now.
    fn stoppable(&self, decision: Decision, name: RelayName, selector: Selector) -> Vec<usize> {
        let items = &self.relay(name).items;
        let is_erasable =
            |item: &Item| item.state.is_undelivered() && is_match(&self.events[&item.event], selector);
        match decision {
            Decision::Discard => self.select_stored(Command::Discard, name, selector).unwrap_or_default(),
            Decision::Cancel => self.select_stored(Command::Cancel, name, selector).unwrap_or_default(),
            Decision::Erase => (0..items.len()).filter(|&at| is_erasable(&items[at])).collect(),
        }
    }

    fn emit_burst(&mut self, label: Label, aggregate: Aggregate, route: Route) {
        for number in 0..BURST {
            self.insert(Shape::Plain, EventId(label, number), aggregate, route);
        }
    }
}

impl Relay {
    /// Does any part of the work that [`Self::settle`] would do for the aggregates of the `named` events.
    fn advance(
        &mut self,
        named: &BTreeSet<EventId>,
        setup: &Setup,
        events: &Events,
        choices: &mut Choices,
    ) -> Accepted {
        let mut settled = self.clone();
        settled.settle(setup, events, choices)?;
        for unit in self.units() {
            let is_named = unit.iter().any(|&at| named.contains(&self.items[at].event));
            let is_changed = unit.iter().any(|&at| self.items[at].state != settled.items[at].state);
            if !is_named || !is_changed || !choices.either() {
                continue;
            }
            let has_left = |&&at: &&usize| {
                !settled.items[at].state.is_undelivered() || settled.items[at].key != self.items[at].key
            };
            let leaving = unit.iter().take_while(has_left).count();
            determined(leaving < MANY / 2, TOO_MANY_OUTCOMES)?;
            // The events that stay in the aggregate change their state together.
            let finished =
                Some(choices.below(leaving + 2)).filter(|&count| count <= leaving).unwrap_or(unit.len());
            for &at in &unit[..finished] {
                self.items[at] = settled.items[at].clone();
                self.has_dropped |= self.items[at].state == State::Dropped;
                if self.items[at].state == State::Delivered {
                    self.record_delivery(at, events);
                }
            }
            // Quarantined events can have changed only because an automatic retry has begun.
            for &at in &unit[finished..] {
                let item = &mut self.items[at];
                item.state = item.state.after(Command::Retry).unwrap_or(item.state);
            }
        }
        possible(!self.is_halted())
    }
}
