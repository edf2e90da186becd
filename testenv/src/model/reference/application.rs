//! What the application's statements do to the events.

use super::refusal::{Accepted, Refusal, possible};
use super::{Event, EventId, Mark, Model, RowChange};
use crate::model::lifecycle::{Command, State};
use crate::model::step::{Aggregate, Label, MANY, Route, RowAction, Shape};

impl Model {
    pub(super) fn emit(&mut self, shape: Shape, label: Label, aggregate: Aggregate, route: Route) {
        if shape == Shape::Timer {
            self.cancel_timer(aggregate, route);
        }
        for number in 0..if shape == Shape::Many { MANY } else { 1 } {
            self.insert(shape, EventId(label, number), aggregate, route);
        }
        self.touched.insert(label);
    }

    pub(super) fn insert(&mut self, shape: Shape, id: EventId, aggregate: Aggregate, route: Route) {
        let event = Event {
            id,
            shape,
            aggregate,
            route,
            has_row: true,
            is_malformed: shape == Shape::Malformed,
            is_live: shape != Shape::Filtered,
            is_filtered: shape == Shape::Filtered && self.settings.filters,
            mark: Mark::Forbidden,
            change: RowChange::None,
            may_stay_unmarked: false,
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

    pub(super) fn change_rows(&mut self, action: RowAction, label: Label) -> Accepted {
        let has_row = self.events.get(&EventId(label, 0)).ok_or(Refusal::Impossible)?.has_row;
        possible(has_row || action == RowAction::Cancel)?;
        self.note_row_change(action, label)?;
        self.touched.insert(label);
        if action == RowAction::Cancel {
            self.cancel(EventId(label, 0));
        }
        for event in self.events.values_mut().filter(|event| event.id.0 == label) {
            match action {
                RowAction::Update => {
                    (event.is_malformed, event.is_filtered, event.is_live) = (false, false, true);
                }
                RowAction::Delete => event.has_row = false,
                RowAction::Cancel | RowAction::Overwrite | RowAction::MoveOn => {}
            }
        }
        Ok(())
    }

    pub(super) fn cancel_timer(&mut self, aggregate: Aggregate, route: Route) {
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
}
