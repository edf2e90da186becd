//! Which rows the first relay marks or deletes as published.

use std::collections::BTreeSet;

use super::refusal::{Accepted, determined, possible};
use super::relay::Destination;
use super::{Event, EventId, Item, Model, Process, Relay};
use crate::model::lifecycle::State;
use crate::model::step::{
    DatabaseAction, Feature, Label, RelayAction, RelayName, Request, RowAction, Selector, Setup, Shape, Step,
};
use crate::source::Source;

/// Whether a row has its mark. The value only ever rises.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::model) enum Mark {
    Forbidden,
    /// The event may be finished, but the relay need not know that yet, or may have to wait for another event or relay.
    Allowed,
    Required,
}

/// What the application has done to a row before it was marked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RowChange {
    None,
    /// It has content that the first relay has not read.
    Unread,
    /// It has new content, but the relay may have read that or marked the row earlier.
    MayBeRead,
    MovedOn,
}

/// Why `prune` keeps a row that no relay needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unsent {
    Filtered,
    Undecided,
}

/// The table's primary key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Key {
    Original,
    Replaced,
}

impl Event {
    /// Whether the row must stay as it is, whatever becomes of its event.
    pub(in crate::model) fn must_stay(&self) -> bool {
        matches!(self.change, RowChange::Unread | RowChange::MovedOn)
    }
}

/// The settings that steps change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::model) struct Settings {
    pub(in crate::model) filters: bool,
    pub(in crate::model) mark: Option<Feature>,
}

impl Settings {
    pub(in crate::model) fn at_start(setup: &Setup) -> Self {
        Self {
            filters: setup.has(Feature::Filter),
            mark: setup.mark().filter(|_| !setup.has(Feature::LateMarks)),
        }
    }

    pub(in crate::model) fn deletes(self) -> bool {
        self.mark == Some(Feature::MarkByDeleting)
    }
}

impl Model {
    pub(super) fn change_settings(&mut self, action: DatabaseAction) -> Accepted {
        possible(self.relays.iter().all(Relay::is_caught_up))?;
        if action != DatabaseAction::StartMarking {
            possible(self.setup.has(Feature::Filter))?;
            self.settings.filters = !self.settings.filters;
            if !self.settings.filters {
                self.undecided_below = Some(self.events.keys().next_back().map_or(0, |last| last.0 + 1));
            }
            for event in self.events.values_mut() {
                event.is_filtered = self.settings.filters && !event.is_live;
            }
            // `find` cannot tell which filter applied to an older row.
            self.may_have_changed_rows = true;
        }
        if action != DatabaseAction::ToggleFilter {
            possible(self.settings.mark != self.setup.mark())?;
            self.settings.mark = self.setup.mark();
            // The rows of earlier deliveries are marked only if the relay has never left out a row.
            let may_have_left_out = self.setup.has(Feature::Filter) || self.setup.has(Feature::OldRow);
            for event in self.events.values_mut().filter(|event| event.mark != Mark::Forbidden) {
                event.may_stay_unmarked |= may_have_left_out;
            }
        }
        for &name in self.setup.relays() {
            self.change_relay(RelayAction::Stop, name)?;
            self.change_relay(RelayAction::Start, name)?;
        }
        Ok(())
    }

    /// Records what `action` is about to mean for the marks of its rows.
    pub(super) fn note_row_change(&mut self, action: RowAction, label: Label) -> Accepted {
        if self.setup.mark().is_none() {
            return possible(!matches!(action, RowAction::Overwrite | RowAction::MoveOn));
        }
        let has_receipts = self.settings.mark.is_some() && !self.setup.has(Feature::NoKey);
        for event in self.events.values_mut().filter(|event| event.id.0 == label) {
            let is_unmarked = event.mark == Mark::Forbidden;
            let is_update = action == RowAction::Update;
            let has_new_content = action == RowAction::Overwrite || is_update && event.is_malformed;
            if action == RowAction::MoveOn {
                possible(self.settings.mark == Some(Feature::MarkStatus) && is_unmarked && label > 0)?;
                event.change = RowChange::MovedOn;
            } else if has_new_content && event.mark != Mark::Required && !event.must_stay() {
                event.change =
                    if has_receipts && is_unmarked { RowChange::Unread } else { RowChange::MayBeRead };
            }
            // The filter's column is content if the filter was set when marking began.
            let may_differ = is_update && !event.is_live && self.setup.has(Feature::LateMarks);
            event.may_stay_unmarked |= may_differ || event.change != RowChange::None;
        }
        Ok(())
    }

    pub(super) fn replace_key(&mut self) -> Accepted {
        possible(
            self.setup.mark().is_some() && !self.setup.has(Feature::NoKey) && self.key == Key::Original,
        )?;
        self.key = Key::Replaced;
        // The receipt of a row that the relay has not read has only the key, whose column is renamed.
        for item in &self.relays[0].items {
            let event = self.events.get_mut(&item.event).expect("an item has an event");
            let may_be_unread = item.state != State::Delivered || self.setup.has(Feature::LateMarks);
            event.may_stay_unmarked |=
                self.setup.has(Feature::SerialKey) && event.mark == Mark::Allowed && may_be_unread;
        }
        Ok(())
    }

    /// Refuses the steps that need an event time or a key which the table lacks, or whose result depends on the moment of a mark.
    pub(super) fn check_marks(&self, step: Step) -> Accepted {
        let has_time = !self.setup.has(Feature::NoTime);
        match step {
            Step::Database(DatabaseAction::Prune) => {
                possible(has_time)?;
                determined(!self.has_open_mark(), "pruning a row that may be marked at the same time")
            }
            Step::Replay(_, _, selector) if !has_time => {
                possible(!matches!(selector, Selector::AnyAge | Selector::Old))?;
                determined(
                    !self.events.values().any(Event::is_timed),
                    "replaying a timer without an event time",
                )
            }
            Step::During(..) => {
                determined(!self.settings.deletes(), "a race beside the deletion of published rows")
            }
            // `init` fails if it drops all rows.
            Step::Relay(RelayAction::Forget, RelayName::First) if self.settings.mark.is_some() => {
                possible(!self.setup.gives_up_unrouted() || self.relays[0].unbound.is_empty())
            }
            _ => Ok(()),
        }
    }

    pub(super) fn check_recovery_with_marks(&self, name: RelayName) -> Accepted {
        for item in self.relay(name).items.iter().filter(|item| item.state == State::Missed) {
            let event = &self.events[&item.event];
            let may_be_marked =
                name == RelayName::First && self.settings.mark.is_some() && event.mark != Mark::Forbidden;
            determined(!may_be_marked, "recovering a row that may be marked")?;
            determined(event.change != RowChange::MovedOn, "recovering a row whose status has moved on")?;
            determined(
                self.setup.source == Source::Wal
                    || event.change == RowChange::None && self.key == Key::Original,
                "recovering a changed row with polling",
            )?;
            determined(!event.is_filtered, "recovering a row that a later filter excludes")?;
            determined(
                self.setup.source == Source::Wal || !self.setup.has(Feature::NoKey),
                "recovering a row without a key with polling",
            )?;
        }
        Ok(())
    }

    /// The rows that are certain to differ from the events that the first relay has delivered for them.
    fn differing_rows(&self) -> BTreeSet<EventId> {
        let differs = |item: &&Item| {
            let event = &self.events[&item.event];
            let is_delivered = item.state == State::Delivered && item.is_acknowledged && !item.is_replay;
            is_delivered
                && event.has_row
                && event.change == RowChange::Unread
                && event.shape != Shape::Filtered
        };
        self.relays[0].items.iter().filter(differs).map(|item| item.event).collect()
    }

    /// Whether the first relay has had a backfill, and `init --existing publish` must now send nothing.
    pub(in crate::model) fn forbids_another_backfill(&self) -> bool {
        let had_backfill = self.setup.has(Feature::OldRow)
            && Settings::at_start(&self.setup).mark == Some(Feature::MarkStatus);
        had_backfill && !self.relays[0].has_skipped && !self.differing_rows().is_empty()
    }

    /// Says whether `prune` has to assume that the row of `event` was neither sent nor given up.
    pub(super) fn unsent(&self, event: &Event) -> Accepted<Option<Unsent>> {
        let has_marks = self.settings.mark.is_some();
        let is_marked = has_marks && event.mark == Mark::Required;
        if event.is_filtered {
            return Ok((!is_marked).then_some(Unsent::Filtered));
        }
        if has_marks && !is_marked {
            // The relay finishes a cancelled timer some time after the cancellation.
            let is_certain = event.change != RowChange::MovedOn && !event.is_timed();
            determined(is_certain, "pruning an unmarked timer, or a row whose status has moved on")?;
            return Ok(Some(Unsent::Undecided));
        }
        // A relay without marks cannot tell which rows its former filter has left out.
        let Some(below) = self.undecided_below.filter(|_| !has_marks || self.relays.len() > 1) else {
            return Ok(None);
        };
        determined(event.id.0 < below, "pruning a row that a relay may take for older than its filter")?;
        Ok(Some(Unsent::Undecided))
    }

    fn has_open_mark(&self) -> bool {
        self.settings.mark.is_some()
            && self.events.values().any(|event| event.has_row && event.mark == Mark::Allowed)
    }

    /// Updates each row's [`Mark`] after `step`.
    pub(super) fn settle_marks(&mut self, step: Step) -> Accepted {
        use RelayAction::{Advance, AutoRecover, Dismiss, Forget, Recover};
        if self.setup.mark().is_none() {
            return Ok(());
        }
        let action = match step {
            Step::Relay(action, RelayName::First) => Some(action),
            Step::Database(DatabaseAction::Restore) => Some(Recover),
            _ => None,
        };
        // These steps may send or give up a row that was left out, because an update can have moved it into their range.
        let covers_range = matches!(action, Some(Advance | AutoRecover | Dismiss | Forget | Recover));
        let can_mark = self.settings.mark.is_some() && self.relays.iter().all(Relay::is_caught_up);
        let reads_rows = covers_range
            || matches!(
                step,
                Step::Replay(_, RelayName::First, _) | Step::Request(Request::Remap, RelayName::First, _)
            );
        let has_changed_row = self.events.values().any(|event| event.change == RowChange::MayBeRead);
        let is_in_doubt =
            self.setup.has(Feature::NoKey) && (self.setup.has(Feature::OldRow) || has_changed_row);
        let items = self.relays.iter().flat_map(|relay| &relay.items);
        let needed: BTreeSet<_> = items
            .filter(|item| !item.is_replay && item.state.is_undelivered())
            .map(|item| item.event)
            .collect();
        for item in self.relays[0].items.iter().filter(|item| item.destination == Destination::Configured) {
            let event = self.events.get_mut(&item.event).expect("an item has an event");
            if reads_rows && event.change == RowChange::Unread {
                event.change = RowChange::MayBeRead;
            }
            if event.must_stay() {
                continue;
            }
            let is_left_out = matches!(item.state, State::Skipped | State::Filtered) && !event.is_filtered;
            // A relay that does not mark from the start is set up with `--existing skip`, which gives up the old row.
            let is_decided = event.id.0 > 0 || self.setup.has(Feature::LateMarks);
            let is_given_up = item.state == State::Skipped && is_decided && event.shape != Shape::Filtered;
            let is_finished = !item.is_replay
                && (is_given_up
                    || matches!(
                        item.state,
                        State::Delivered | State::Dropped | State::Discarded | State::Cancelled
                    ));
            // `slot forget` deletes the relay's records.
            event.may_stay_unmarked |= is_in_doubt
                || event.is_filtered && is_finished
                || action == Some(Forget) && event.mark == Mark::Allowed;
            if is_finished && can_mark && !event.may_stay_unmarked && !needed.contains(&event.id) {
                event.mark = Mark::Required;
                event.has_row &= !self.settings.deletes();
            } else if is_finished || item.was_delivered || is_left_out && covers_range {
                event.mark = event.mark.max(Mark::Allowed);
            }
        }
        self.may_have_changed_rows |= self.settings.mark.is_some();
        let may_delete =
            self.settings.deletes() && self.relays[0].process == Process::Running && self.has_open_mark();
        determined(!may_delete, "a published row that may or may not be deleted")
    }

    /// The further states that `find` may print because of marks and changed filters.
    pub(super) fn found_by_marks(&self, item: &Item) -> Vec<&'static str> {
        let (event, mut states) = (&self.events[&item.event], Vec::new());
        let may_have_had_receipt = event.mark != Mark::Forbidden || event.must_stay();
        if self.settings.mark.is_some() && may_have_had_receipt && !item.state.is_stored() {
            // A replay or an earlier delivery has marked the row.
            let has_only_row =
                matches!(item.state, State::Unread | State::Outstanding | State::Skipped | State::Filtered);
            states.extend(has_only_row.then_some("delivered"));
            let may_have_former_key = self.key == Key::Replaced && event.mark == Mark::Allowed;
            states.extend((event.may_stay_unmarked || may_have_former_key).then_some("unknown"));
        }
        states.extend((event.is_filtered && !item.state.is_stored()).then_some("filtered"));
        states
    }
}
