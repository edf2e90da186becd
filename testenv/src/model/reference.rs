//! The reference model: the state of every event, and what the queues must receive.
//!
//! The model follows the manual. It describes the system once the relays have done all that they can, and it refuses a
//! step whose result would depend on timing. A sequence that it accepts therefore has exactly one correct result.

mod commands;
mod refusal;
mod relay;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use self::refusal::{Accepted, determined, possible};
use super::lifecycle::{Command, State};
use super::step::{
    Aggregate, DatabaseAction, Feature, Label, MANY, QueueAction, RelayAction, RelayName, Replay, Route,
    RowAction, Scope, Setup, Shape, Step, Table,
};
use crate::source::Source;

pub(super) use refusal::Refusal;
pub(super) use relay::{Item, Message, OrderKey, Process, Relay};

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
}

/// What the command of a step must report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Report {
    pub(super) wait: Wait,
    /// Whether it must exit with 1 instead of 0, or `None` if both are correct.
    pub(super) fails: Option<bool>,
    /// Numbers in its JSON output, by JSON pointer.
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

    /// Returns the model after `step`, or `None` if the step is impossible or its result is not determined.
    pub(super) fn after(&self, step: Step) -> Option<Self> {
        self.try_step(step).ok()
    }

    /// Like [`Self::after`], but says why a step is refused.
    pub(super) fn try_step(&self, step: Step) -> Accepted<Self> {
        self.check(step)?;
        let mut next = self.clone();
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
        next.report = Report { fails: Some(false), ..Report::default() };
        next.touched.clear();
        for relay in &mut next.relays {
            (relay.sent, relay.repeats, relay.has_hidden_work) = (Vec::new(), BTreeSet::new(), false);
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
        }
        for relay in &mut next.relays {
            relay.settle(&next.setup, &next.events)?;
        }
        Ok(next)
    }

    /// The states that `find` may print for an item. It may say less than the truth, but never something else.
    pub(super) fn found_as(&self, relay: &Relay, item: &Item) -> Vec<&'static str> {
        let event = &self.events[&item.event];
        let mut states = vec![item.state.found_as()];
        let has_only_row = matches!(
            item.state,
            State::Unread
                | State::Outstanding
                | State::Delivered
                | State::Dropped
                | State::Missed
                | State::Filtered
        );
        let may_be_filtered = self.setup.has(Feature::Filter) && self.may_have_changed_rows;
        if has_only_row && (relay.process == Process::Lost || relay.has_skipped || may_be_filtered) {
            states.push("unknown");
        }
        match item.state {
            State::Unread if event.is_timed() && !event.is_due => states.push("scheduled"),
            State::Delivered | State::Dropped | State::Filtered | State::Skipped if !relay.is_caught_up() => {
                states.push("pending");
            }
            State::Erased if item.was_delivered => states.push("delivered"),
            State::Erased if event.is_timed() => states.push("cancelled"),
            _ => {}
        }
        if item.state == State::Skipped && event.is_cancelled {
            states.push("cancelled");
        }
        // A recovery reads the row again, and cannot tell whether a late cancellation has stopped it or its duplicate.
        if event.is_cancelled_late
            && matches!(
                item.state,
                State::Delivered | State::Dropped | State::Skipped | State::Erased | State::Cancelled
            )
        {
            states.push("unknown");
        }
        states
    }

    fn check(&self, step: Step) -> Accepted {
        let is_in_setup = match step {
            Step::Emit(shape, label, ..) => {
                self.events.last_key_value().is_none_or(|(last, _)| last.0 < label)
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
            Step::Row(..) | Step::Database(_) | Step::Erase(_) => true,
        };
        // The manual does not say what a halted relay does with requests and stored events.
        let is_known_while_halted = matches!(
            step,
            Step::Emit(..)
                | Step::Row(..)
                | Step::Database(DatabaseAction::Vacuum | DatabaseAction::Alter | DatabaseAction::Crash)
                | Step::Queue(QueueAction::Bind, ..)
                | Step::Relay(RelayAction::Kill | RelayAction::Stop | RelayAction::LoseSlot, _)
        );
        possible(is_in_setup)?;
        determined(
            is_known_while_halted || !self.relays.iter().any(Relay::is_halted),
            "a command while a relay is halted",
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
                        relay.connect(&self.events)?;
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
        match (action, relay.process) {
            (RelayAction::Kill | RelayAction::Stop, Process::Running) => relay.disconnect(Process::Stopped),
            (RelayAction::Start, Process::Stopped) => relay.connect(&self.events)?,
            (RelayAction::Takeover, Process::Running) => {
                relay.disconnect(Process::Stopped);
                relay.connect(&self.events)?;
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
                // The row may be read, and would then be stored.
                State::Skipped if event.has_row && (event.is_timed() || event.is_malformed) => {
                    return Err(Refusal::Undetermined("recovering a skipped row that would be stored"));
                }
                // A recovery applies `outbox.only` to the current values.
                State::Filtered if !event.is_filtered && event.has_row => item.state = State::Skipped,
                _ => {}
            }
        }
        relay.connect(&self.events)?;
        let repeated: Vec<_> =
            (0..relay.items.len()).filter(|&at| relay.items[at].may_be_repeated()).collect();
        let states = |relay: &Relay| relay.items.iter().map(|item| item.state).collect::<Vec<_>>();
        let before = states(relay);
        relay.settle(&self.setup, &self.events)?;
        // Captured events can stay ahead of the rows that are read again, and a duplicate would then be stored behind them.
        let is_blocked = |item: &Item| {
            item.key.is_some()
                && relay.items.iter().any(|other| other.key == item.key && other.state.is_undelivered())
        };
        let is_free =
            self.setup.source == Source::Wal || !repeated.into_iter().any(|at| is_blocked(&relay.items[at]));
        determined(is_free, "a recovered duplicate behind a captured event")?;
        // `recover` does not end until the broker has accepted its events, because it spills nothing.
        let is_rejected = |(before, after)| before == State::Unread && after == State::Spilled;
        possible(relay.is_caught_up() && !before.into_iter().zip(states(relay)).any(is_rejected))
    }
}
