//! The reference model: the state of every event, and what the queues must receive.
//!
//! The model follows the manual. It describes the system once the relays have done all that they can. If that depends
//! on timing, a step has several outcomes, and each of them says what the command reports and what the queues receive.

mod application;
mod auto_retry;
mod choices;
mod commands;
mod marks;
mod operations;
mod races;
mod refusal;
mod relay;
mod unread;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use self::choices::Choices;
use self::marks::{Key, RowChange};
use self::refusal::{Accepted, TOO_MANY_OUTCOMES, determined, possible};
use super::lifecycle::State;
use super::step::{
    Aggregate, DatabaseAction, Feature, Label, MANY, QueueAction, RelayAction, RelayName, Replay, Request,
    Route, RowAction, Scope, Setup, Shape, Step, Table,
};

pub(super) use marks::{Mark, Settings};
pub(super) use refusal::Refusal;
pub(super) use relay::{Item, Message, Process, Relay};
pub(super) use unread::Unread;

/// The greatest number of ways in which the model applies one step.
const OUTCOMES_MAX: usize = 128;

/// An event's label, and its number among the events of that label.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EventId(pub(super) Label, pub(super) usize);

impl fmt::Display for EventId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.1 == 0 { write!(f, "event {}", self.0) } else { write!(f, "event {}.{}", self.0, self.1) }
    }
}

/// What the application's database says about an event.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(super) struct Event {
    id: EventId,
    shape: Shape,
    aggregate: Aggregate,
    route: Route,
    pub(super) has_row: bool,
    pub(super) is_malformed: bool,
    /// The row has the value that `outbox.only` selects.
    is_live: bool,
    is_filtered: bool,
    pub(super) mark: Mark,
    change: RowChange,
    /// The relay may have no evidence about the event, so its row may stay unmarked.
    may_stay_unmarked: bool,
    is_due: bool,
    /// The last event that was written before it fell due.
    due_after: Option<EventId>,
    /// The application has cancelled it before it was due.
    is_cancelled: bool,
    /// The application has cancelled the event after its due time. Such a cancellation is not guaranteed to take effect.
    is_cancelled_late: bool,
}

impl Event {
    pub(super) fn is_timed(&self) -> bool {
        matches!(self.shape, Shape::Later | Shape::Timer)
    }

    /// Orders events by the later of their event time and their due time.
    fn time(&self) -> (EventId, bool) {
        let never = EventId(Label::MAX, usize::MAX);
        (if self.is_timed() { self.due_after.unwrap_or(never) } else { self.id }, self.is_timed())
    }
}

/// Labels increase, so this is the order of insertion.
type Events = BTreeMap<EventId, Event>;

/// How long a command waits for the relay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Wait {
    /// Until it has its result.
    #[default]
    Fully,
    /// For a second, because the relay cannot finish.
    Briefly,
    No,
    /// The command selects nothing, so it ends at once with any limit.
    Needless,
}

impl Wait {
    /// The limit that suits each of these outcomes of a step.
    pub(super) fn common(outcomes: &[Model]) -> Accepted<Self> {
        let mut waits = outcomes.iter().map(|model| model.report.wait).filter(|&wait| wait != Self::Needless);
        let first = waits.next().unwrap_or(Self::Needless);
        determined(waits.all(|wait| wait == first), "a race that decides whether the command can finish")?;
        Ok(first)
    }
}

/// What the command of a step must report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Report {
    pub(super) wait: Wait,
    /// Whether it must exit with 1 instead of 0.
    pub(super) fails: bool,
    /// Numbers in its JSON output, by JSON pointer. Pointers that are joined by ` + ` stand for their sum.
    pub(super) counts: Vec<(&'static str, usize)>,
    /// What it and its preview must say about unread events, if it drops those.
    pub(super) unread: Option<Unread>,
    /// A word that its notices must contain.
    pub(super) warning: Option<&'static str>,
}

/// The state of the whole system after a step.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts about the history")]
pub(super) struct Model {
    pub(super) setup: Setup,
    pub(super) events: Events,
    relays: Vec<Relay>,
    pub(super) settings: Settings,
    key: Key,
    /// The database has been restored into another cluster.
    was_restored: bool,
    /// The outbox has a second table, which receives only unrelated events.
    has_second_table: bool,
    /// `prune` has deleted a row, so no period of the model is complete.
    was_pruned: bool,
    /// The filter has been removed. Nobody has decided about the rows with a lower label, which it may have left out.
    undecided_below: Option<Label>,
    /// Outbox rows have been updated or rewritten, or the statistics that would show it are lost.
    may_have_changed_rows: bool,
    pub(super) report: Report,
    /// The events to which the last step was applied.
    pub(super) touched: BTreeSet<Label>,
    /// How the races of the current step end. It is empty between two steps.
    choices: Choices,
}

impl Model {
    pub(super) fn new(setup: Setup) -> Self {
        let relays = setup.relays().iter().map(|_| Relay::new()).collect();
        let mut model = Self {
            settings: Settings::at_start(&setup),
            setup,
            events: Events::new(),
            relays,
            key: Key::Original,
            was_restored: false,
            has_second_table: false,
            was_pruned: false,
            undecided_below: None,
            may_have_changed_rows: false,
            report: Report::default(),
            touched: BTreeSet::new(),
            choices: Choices::default(),
        };
        if model.setup.has(Feature::OldRow) {
            model.insert(Shape::Plain, EventId(0, 0), Aggregate::A, Route::Placed);
            for relay in &mut model.relays {
                (relay.items[0].state, relay.items[0].is_acknowledged, relay.has_skipped) =
                    (State::Skipped, true, true);
            }
        }
        model
    }

    pub(super) fn relay(&self, name: RelayName) -> &Relay {
        &self.relays[name as usize]
    }

    pub(super) fn labels(&self) -> Vec<Label> {
        self.events.keys().filter(|id| id.1 == 0).map(|id| id.0).collect()
    }

    /// Returns the first outcome of `step`, or `None` if the model refuses the step.
    pub(super) fn after(&self, step: Step) -> Option<Self> {
        self.outcomes(step).ok()?.into_iter().next()
    }

    /// Returns each model that may be the result of `step`. The step is refused if one of its outcomes is.
    pub(super) fn outcomes(&self, step: Step) -> Accepted<Vec<Self>> {
        self.check(step)?;
        self.check_marks(step)?;
        let (mut outcomes, mut choices) = (Vec::new(), Choices::default());
        for _ in 0..OUTCOMES_MAX {
            let mut outcome = self.apply(step, choices)?;
            let next = std::mem::take(&mut outcome.choices).next();
            if !outcomes.contains(&outcome) {
                outcomes.push(outcome);
            }
            let Some(next) = next else { return Wait::common(&outcomes).map(|_| outcomes) };
            choices = next;
        }
        Err(Refusal::Undetermined(TOO_MANY_OUTCOMES))
    }

    fn apply(&self, step: Step, choices: Choices) -> Accepted<Self> {
        let mut next = Self { choices, ..self.clone() };
        next.may_have_changed_rows |= matches!(
            step,
            Step::Row(RowAction::Update | RowAction::Overwrite | RowAction::MoveOn, _)
                | Step::Database(
                    DatabaseAction::Vacuum
                        | DatabaseAction::Alter
                        | DatabaseAction::ReplaceKey
                        | DatabaseAction::Crash
                        | DatabaseAction::Restore
                )
                | Step::Replay(Replay::DuringUpdate | Replay::DuringVacuum, ..)
        );
        next.report = Report::default();
        next.touched.clear();
        for relay in &mut next.relays {
            (relay.sent, relay.repeats, relay.has_dropped) = (Vec::new(), BTreeSet::new(), false);
        }
        match step {
            Step::Emit(shape, label, aggregate, route) => next.emit(shape, label, aggregate, route),
            Step::Row(action, label) => next.change_rows(action, label)?,
            Step::CancelTimer(aggregate, route) => next.cancel_timer(aggregate, route),
            Step::Database(action) => next.change_database(action)?,
            Step::Queue(action, relay, route) => next.change_queue(action, relay, route)?,
            Step::Relay(action, relay) => {
                if matches!(action, RelayAction::LoseSlot | RelayAction::Advance) {
                    let (items, lost) = (self.relay(relay).items.iter(), [State::Unread, State::Outstanding]);
                    next.report.unread = Some(Unread::of(items, &lost, &self.events));
                }
                next.change_relay(action, relay)?;
            }
            Step::Request(request, relay, selector) => next.request(request, relay, selector)?,
            Step::Replay(mode, relay, selector) => next.replay(mode, relay, selector)?,
            Step::Erase(selector) => next.erase(selector)?,
            Step::During(decision, relay, selector, activity) => {
                next.decide_during(decision, relay, selector, activity)?;
                // Whether the relay had read an event at the moment of the decision is part of the race.
                next.report.unread = None;
            }
        }
        next.settle()?;
        next.settle_marks(step)?;
        Ok(next)
    }

    fn settle(&mut self) -> Accepted {
        self.relays
            .iter_mut()
            .try_for_each(|relay| relay.settle(&self.setup, &self.events, &mut self.choices))
    }

    /// The states that `find` may print for an item. It may say less than the truth, but never something else.
    pub(super) fn found_as(&self, relay: &Relay, item: &Item) -> Vec<&'static str> {
        let event = &self.events[&item.event];
        let mut states = match (item.state, item.erased_as) {
            // Until the relay has noticed the application's cancellation, `erase` finds a scheduled event.
            (State::Erased, Some(State::Cancelled)) if !item.is_withdrawn && !item.was_delivered => {
                vec!["cancelled", "discarded"]
            }
            // The cancellation has stopped only a duplicate.
            (State::Cancelled, _) | (State::Erased, Some(State::Cancelled))
                if item.was_delivered && !item.is_withdrawn =>
            {
                vec!["delivered"]
            }
            (State::Erased, Some(before @ (State::Delivered | State::Dropped | State::Cancelled))) => {
                vec![before.found_as()]
            }
            (state, _) => vec![state.found_as()],
        };
        let has_only_row = matches!(
            item.state,
            State::Unread
                | State::Outstanding
                | State::Delivered
                | State::Dropped
                | State::Missed
                | State::Filtered
        );
        // An update or a rewrite hides whether a row was skipped or filtered.
        let is_hidden = (relay.has_skipped || self.setup.has(Feature::Filter)) && self.may_have_changed_rows;
        if has_only_row && (relay.process == Process::Lost || is_hidden || item.may_be_in_gap) {
            states.push("unknown");
        }
        match item.state {
            State::Unread if event.is_timed() && !event.is_due => states.push("scheduled"),
            State::Delivered | State::Dropped | State::Filtered | State::Skipped if !relay.is_caught_up() => {
                states.push("pending");
            }
            _ => {}
        }
        if item.state == State::Skipped && event.is_cancelled {
            states.push("cancelled");
        }
        states.extend(self.found_by_marks(item));
        // Nothing records whether a late cancellation has stopped the event or only its duplicate.
        if event.is_cancelled_late && !item.state.is_stored() && item.state != State::Discarded {
            states.push("unknown");
        }
        states
    }

    /// Whether `label` is greater than that of every event.
    fn is_new(&self, label: Label) -> bool {
        self.events.last_key_value().is_none_or(|(last, _)| last.0 < label)
    }

    fn check(&self, step: Step) -> Accepted {
        let is_in_setup = match step {
            Step::Emit(shape, label, ..) => {
                self.is_new(label)
                    && match shape {
                        Shape::Filtered => self.setup.has(Feature::Filter),
                        Shape::Timer => self.setup.table != Table::Own,
                        // Nothing could end the halt.
                        Shape::Malformed => self.setup.scope != Scope::Halt,
                        Shape::Many => self.events.len() < MANY,
                        Shape::Plain | Shape::Later => true,
                    }
            }
            Step::CancelTimer(..) => self.setup.table != Table::Own,
            // It drops only the partitions of past days, so its result depends on the time of day.
            Step::Database(DatabaseAction::Prune) => self.setup.table != Table::Partitioned,
            Step::Queue(_, relay, _)
            | Step::Relay(_, relay)
            | Step::Request(_, relay, _)
            | Step::Replay(_, relay, _) => self.setup.relays().contains(&relay),
            Step::During(decision, relay, selector, activity) => {
                self.setup.relays().contains(&relay) && self.can_race(decision, relay, selector, activity)
            }
            Step::Row(..) | Step::Database(_) | Step::Erase(_) => true,
        };
        // The manual does not say whether a halted relay sends stored events. A decision to stop them holds anyway.
        let is_known_while_halted = matches!(
            step,
            Step::Emit(..)
                | Step::Row(..)
                | Step::CancelTimer(..)
                | Step::Request(Request::Park | Request::Discard | Request::Cancel, ..)
                | Step::Erase(_)
                | Step::Database(DatabaseAction::Vacuum | DatabaseAction::Alter | DatabaseAction::Crash)
                | Step::Queue(QueueAction::Bind, ..)
                | Step::Relay(RelayAction::Kill | RelayAction::Stop | RelayAction::LoseSlot, _)
        );
        possible(is_in_setup)?;
        determined(
            is_known_while_halted || !self.relays.iter().any(Relay::is_halted),
            "a step that may make a halted relay send",
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Sequence;

    /// For each outcome of the last step, the labels of the events that arrive and whether the command fails.
    fn results(text: &str) -> BTreeSet<(Vec<Label>, bool)> {
        let Sequence { setup, steps } = text.parse().unwrap();
        let (&last, earlier) = steps.split_last().unwrap();
        let model = earlier.iter().fold(Model::new(setup), |model, &step| model.after(step).unwrap());
        let result = |model: &Model| {
            let sent = model.relay(RelayName::First).sent.iter().map(|(message, _)| message.event.0);
            (sent.collect(), model.report.fails)
        };
        model.outcomes(last).unwrap().iter().map(result).collect()
    }

    #[test]
    fn a_cancellation_during_a_delivery_fails_only_if_the_event_arrives() {
        let text = "setup wal standard scope-key
                    emit-later 1 order/a paid
                    scheduled-cancel-during first id 1 fall-due";
        assert_eq!(results(text), [(vec![], false), (vec![1], true)].into());
    }

    #[test]
    fn only_a_late_cancellation_by_the_application_has_two_outcomes() {
        let after = |steps: &str| {
            results(&format!(
                "setup wal standard scope-key\nstop first\nschedule 1 order/a paid\n{steps}\nstart first"
            ))
        };
        assert_eq!(after("cancel 1\nfall-due"), [(vec![], false)].into());
        assert_eq!(after("fall-due\ncancel 1"), [(vec![], false), (vec![1], false)].into());
    }

    #[test]
    fn an_automatic_retry_leaves_out_an_aggregate_whose_first_event_was_discarded() {
        let text = "setup wal standard scope-key auto-retry
                    unbind first placed
                    emit 1 order/a placed
                    emit 2 order/a paid
                    emit 3 order/b placed
                    discard first id 1
                    bind first placed";
        assert_eq!(results(text), [(vec![3], false)].into());
    }
}
