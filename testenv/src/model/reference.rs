//! The reference model: the state of every event, and what the queues must receive.
//!
//! The model follows the manual. It describes the system once the relays have done all that they can. If that depends
//! on timing, a step has several outcomes, and each of them says what the command reports and what the queues receive.

mod auto_retry;
mod choices;
mod commands;
mod races;
mod refusal;
mod relay;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use self::choices::Choices;
use self::refusal::{Accepted, TOO_MANY_OUTCOMES, determined, possible};
use super::lifecycle::{Command, State};
use super::step::{
    Aggregate, DatabaseAction, Feature, Label, MANY, QueueAction, RelayAction, RelayName, Replay, Request,
    Route, RowAction, Scope, Setup, Shape, Step, Table,
};
use crate::source::Source;

pub(super) use refusal::Refusal;
pub(super) use relay::{Item, Message, Process, Relay};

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
    is_malformed: bool,
    is_filtered: bool,
    is_due: bool,
    /// The last event that was written before it fell due.
    due_after: Option<EventId>,
    /// The application has cancelled it before it was due.
    is_cancelled: bool,
    /// The application has cancelled the event after its due time. Such a cancellation is not guaranteed to take effect.
    is_cancelled_late: bool,
}

impl Event {
    fn is_timed(&self) -> bool {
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
    /// A word that its notices must contain.
    pub(super) warning: Option<&'static str>,
}

/// The state of the whole system after a step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Model {
    pub(super) setup: Setup,
    pub(super) events: Events,
    relays: Vec<Relay>,
    /// The database has been restored into another cluster.
    was_restored: bool,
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
            setup,
            events: Events::new(),
            relays,
            was_restored: false,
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
            Step::Row(RowAction::Update, _)
                | Step::Database(
                    DatabaseAction::Vacuum
                        | DatabaseAction::Alter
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
            Step::Relay(action, relay) => next.change_relay(action, relay)?,
            Step::Request(request, relay, selector) => next.request(request, relay, selector)?,
            Step::Replay(mode, relay, selector) => next.replay(mode, relay, selector)?,
            Step::Erase(selector) => next.erase(selector)?,
            Step::During(decision, relay, selector, activity) => {
                next.decide_during(decision, relay, selector, activity)?;
            }
        }
        next.settle()?;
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

    fn emit(&mut self, shape: Shape, label: Label, aggregate: Aggregate, route: Route) {
        if shape == Shape::Timer {
            self.cancel_timer(aggregate, route);
        }
        for number in 0..if shape == Shape::Many { MANY } else { 1 } {
            self.insert(shape, EventId(label, number), aggregate, route);
        }
        self.touched.insert(label);
    }

    fn insert(&mut self, shape: Shape, id: EventId, aggregate: Aggregate, route: Route) {
        let event = Event {
            id,
            shape,
            aggregate,
            route,
            has_row: true,
            is_malformed: shape == Shape::Malformed,
            is_filtered: shape == Shape::Filtered,
            is_due: false,
            due_after: None,
            is_cancelled: false,
            is_cancelled_late: false,
        };
        for relay in &mut self.relays {
            relay.push(&self.setup, &event, None);
        }
        self.events.insert(id, event);
    }

    fn change_rows(&mut self, action: RowAction, label: Label) -> Accepted {
        let has_row = self.events.get(&EventId(label, 0)).ok_or(Refusal::Impossible)?.has_row;
        possible(has_row || action == RowAction::Cancel)?;
        self.touched.insert(label);
        if action == RowAction::Cancel {
            self.cancel(EventId(label, 0));
        }
        for event in self.events.values_mut().filter(|event| event.id.0 == label) {
            match action {
                RowAction::Update => (event.is_malformed, event.is_filtered) = (false, false),
                RowAction::Delete => event.has_row = false,
                RowAction::Cancel => {}
            }
        }
        Ok(())
    }

    fn cancel_timer(&mut self, aggregate: Aggregate, route: Route) {
        let is_timer =
            |event: &&Event| (event.shape, event.aggregate, event.route) == (Shape::Timer, aggregate, route);
        if let Some(id) = self.events.values().rfind(is_timer).map(|event| event.id) {
            self.touched.insert(id.0);
            self.cancel(id);
        }
    }

    /// A cancellation by the application applies to all relays and all copies, if it precedes the due time.
    fn cancel(&mut self, id: EventId) {
        let Some(event) = self.events.get_mut(&id).filter(|event| event.is_timed()) else { return };
        if event.is_due {
            event.is_cancelled_late = true;
            return;
        }
        event.is_cancelled = true;
        for item in self.relays.iter_mut().flat_map(|relay| &mut relay.items).filter(|item| item.event == id)
        {
            // An event that the relay has not read yet will be scheduled when it does.
            let state = if matches!(item.state, State::Unread | State::Missed) {
                State::Scheduled
            } else {
                item.state
            };
            item.state = state.after(Command::Cancel).unwrap_or(item.state);
        }
    }

    fn change_database(&mut self, action: DatabaseAction) -> Accepted {
        match action {
            DatabaseAction::FallDue => {
                let last = self.events.keys().next_back().copied();
                for event in self.events.values_mut().filter(|event| event.is_timed() && !event.is_due) {
                    (event.is_due, event.due_after) = (true, last);
                    self.touched.insert(event.id.0);
                }
                return possible(!self.touched.is_empty());
            }
            DatabaseAction::Prune => return self.prune(),
            DatabaseAction::Vacuum | DatabaseAction::Alter => {}
            DatabaseAction::Crash => {
                for relay in &mut self.relays {
                    if relay.process == Process::Running {
                        relay.disconnect(Process::Stopped);
                        relay.connect(&self.setup, &self.events, &mut self.choices);
                    }
                }
            }
            DatabaseAction::Switch => {
                // After a restore, the manual requires further steps for a switch to the WAL.
                let is_wal = self.setup.source == Source::Wal;
                possible(self.relays.iter().all(Relay::is_caught_up) && (is_wal || !self.was_restored))?;
                self.setup.source = if is_wal { Source::Polling } else { Source::Wal };
            }
            DatabaseAction::Restore => {
                self.was_restored = true;
                for &name in self.setup.relays() {
                    self.change_relay(RelayAction::LoseSlot, name)?;
                    self.change_relay(RelayAction::Recover, name)?;
                }
            }
        }
        self.touched = self.labels().into_iter().collect();
        Ok(())
    }

    fn change_queue(&mut self, action: QueueAction, name: RelayName, route: Route) -> Accepted {
        let relay = &mut self.relays[name as usize];
        // A halted relay would be neither halted nor able to continue.
        determined(!relay.is_halted() || !relay.full.contains(&route), "binding a full queue during a halt")?;
        let is_changed = match action {
            QueueAction::Bind => relay.unbound.remove(&route),
            QueueAction::Unbind => relay.unbound.insert(route),
            QueueAction::Fill => relay.full.insert(route),
            QueueAction::Drain => relay.full.remove(&route),
        };
        self.touched =
            self.events.values().filter(|event| event.route == route).map(|event| event.id.0).collect();
        possible(is_changed)
    }

    fn change_relay(&mut self, action: RelayAction, name: RelayName) -> Accepted {
        self.touched = self.labels().into_iter().collect();
        let relay = &mut self.relays[name as usize];
        if matches!(action, RelayAction::Kill | RelayAction::Stop | RelayAction::LoseSlot) {
            relay.race_automatic_retry(&self.setup, &self.events, &mut self.choices);
        }
        match (action, relay.process) {
            (RelayAction::Kill | RelayAction::Stop, Process::Running) => relay.disconnect(Process::Stopped),
            (RelayAction::Start, Process::Stopped) => {
                _ = relay.connect(&self.setup, &self.events, &mut self.choices);
            }
            (RelayAction::Takeover, Process::Running) => {
                relay.disconnect(Process::Stopped);
                relay.connect(&self.setup, &self.events, &mut self.choices);
            }
            (RelayAction::LoseSlot, Process::Running | Process::Stopped) => {
                relay.disconnect(Process::Lost);
                let is_wal = self.setup.source == Source::Wal;
                for item in relay.items.iter_mut().filter(|item| item.state == State::Unread) {
                    // These survive only with polling, and only if the recovery keeps their captured rows.
                    determined(!item.is_replay, "losing the slot with an unread replay")?;
                    determined(is_wal || !item.is_discarded, "losing the trigger with a discarded follower")?;
                    (item.state, item.is_discarded) = (State::Missed, false);
                }
            }
            (RelayAction::Recover, Process::Lost) => self.recover(name)?,
            (RelayAction::Forget, Process::Lost) => {
                possible(self.setup.source == Source::Wal)?;
                // The command deletes the undelivered stored events, so only their outbox rows remain.
                // Discarded and cancelled events keep their state.
                for item in &mut relay.items {
                    if item.state.is_undelivered() {
                        item.state = if item.is_replay { State::Cancelled } else { State::Missed };
                        item.reset(&self.setup, &self.events[&item.event]);
                    }
                    // Without its record, an event that was sent early is scheduled again or counts as cancelled.
                    let event = &self.events[&item.event];
                    let needs_record = event.is_timed() && (!event.is_due || event.is_cancelled);
                    determined(
                        item.state != State::Delivered || !needs_record,
                        "forgetting an event that was sent early",
                    )?;
                }
                self.recover(name)?;
            }
            (RelayAction::AutoRecover, Process::Lost) => {
                // The manual leaves these cases to an operator.
                possible(!self.setup.has(Feature::Filter) && self.events.len() < 100)?;
                self.recover(name)?;
            }
            (RelayAction::Dismiss, Process::Lost) | (RelayAction::Advance, Process::Stopped) => {
                possible(self.setup.source == Source::Wal)?;
                for item in &mut relay.items {
                    if matches!(item.state, State::Unread | State::Missed) {
                        item.state = if item.is_replay { State::Cancelled } else { State::Skipped };
                    }
                    item.is_acknowledged = true;
                    item.may_be_in_gap |= action == RelayAction::Dismiss;
                }
                (relay.process, relay.has_skipped) = (Process::Running, true);
            }
            (RelayAction::CancelReplays, Process::Running | Process::Stopped) => self.cancel_replays(name),
            _ => return Err(Refusal::Impossible),
        }
        Ok(())
    }

    /// Sends the missed events from their rows. Any other row may be read again too.
    fn recover(&mut self, name: RelayName) -> Accepted {
        let relay = &mut self.relays[name as usize];
        for item in relay.items.iter_mut().filter(|item| !item.is_replay) {
            let event = &self.events[&item.event];
            item.is_acknowledged &= !event.has_row;
            match item.state {
                // With polling, the result depends on whether the trigger had captured the row before it changed.
                State::Missed if !event.has_row || item.is_malformed != event.is_malformed => {
                    determined(self.setup.source == Source::Wal, "recovering a changed row with polling")?;
                    item.state = if event.has_row { State::Unread } else { State::Skipped };
                    (item.is_malformed, item.is_acknowledged) = (event.is_malformed, !event.has_row);
                }
                State::Missed => item.state = State::Unread,
                State::Skipped if event.has_row => item.is_malformed = event.is_malformed,
                // A recovery applies `outbox.only` to the current values.
                State::Filtered if !event.is_filtered && event.has_row => item.state = State::Skipped,
                _ => {}
            }
        }
        let keys = |is_chosen: fn(&Item) -> bool| -> BTreeSet<_> {
            relay.items.iter().filter(|item| is_chosen(item)).filter_map(|item| item.key).collect()
        };
        let mixed = &keys(Item::may_be_repeated) & &keys(|item| item.state == State::Unread);
        if !relay.connect(&self.setup, &self.events, &mut self.choices).is_empty() {
            // A duplicate that is read from its row gets a position after the stored events.
            relay.items.sort_by_key(|item| item.state == State::Unread);
        }
        let states = |relay: &Relay| relay.items.iter().map(|item| item.state).collect::<Vec<_>>();
        let before = states(relay);
        relay.settle(&self.setup, &self.events, &mut self.choices)?;
        // The manual does not say whether captured events stay ahead of the rows that are read again.
        let is_blocking =
            |item: &Item| item.state.is_undelivered() && item.key.is_some_and(|key| mixed.contains(&key));
        let is_free = self.setup.source == Source::Wal || !relay.items.iter().any(is_blocking);
        determined(is_free, "a recovered duplicate behind a captured event")?;
        // `recover` does not end until the broker has accepted its events, because it spills nothing.
        let is_rejected = |(before, after)| before == State::Unread && after == State::Spilled;
        let ends = relay.is_caught_up() && !before.into_iter().zip(states(relay)).any(is_rejected);
        determined(ends, "a recovery that may wait for a full queue")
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
        assert_eq!(results(text), [(vec![], false), (vec![1], false), (vec![1], true)].into());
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
