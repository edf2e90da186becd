//! What maintenance and failures of the database, the queues and the relays do to the events.

use std::collections::BTreeSet;

use super::refusal::{Accepted, Refusal, determined, possible};
use super::{Item, Model, Process, Relay};
use crate::model::lifecycle::State;
use crate::model::step::{DatabaseAction, Feature, QueueAction, RelayAction, RelayName, Route};
use crate::source::Source;

impl Model {
    pub(super) fn change_database(&mut self, action: DatabaseAction) -> Accepted {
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
            DatabaseAction::ReplaceKey => self.replace_key()?,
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
            DatabaseAction::AddTable | DatabaseAction::RenameTable | DatabaseAction::RemoveTable => {
                possible(self.has_second_table == (action != DatabaseAction::AddTable))?;
                // The step waits for the events of that table.
                possible(self.relays.iter().all(Relay::is_caught_up))?;
                self.has_second_table = action != DatabaseAction::RemoveTable;
                for &name in self.setup.relays() {
                    self.change_relay(RelayAction::Stop, name)?;
                    self.change_relay(RelayAction::Start, name)?;
                }
            }
            DatabaseAction::ToggleFilter
            | DatabaseAction::StartMarking
            | DatabaseAction::ToggleFilterAndMark => {
                self.change_settings(action)?;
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

    pub(super) fn change_queue(&mut self, action: QueueAction, name: RelayName, route: Route) -> Accepted {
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

    pub(super) fn change_relay(&mut self, action: RelayAction, name: RelayName) -> Accepted {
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
                    // An unread replay or discarded follower is lost with a slot. With polling, it remains if the recovery
                    // keeps its captured row. The manual does not say when that happens.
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
                // The relay's record of its former filter is gone too.
                self.undecided_below = self.undecided_below.map(|_| 0);
                self.recover(name)?;
            }
            (RelayAction::AutoRecover, Process::Lost) => {
                // The relay does not recover by itself if `outbox.only` is set or there are too many events, so the model
                // refuses the step in those cases.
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
        self.check_recovery_with_marks(name)?;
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
