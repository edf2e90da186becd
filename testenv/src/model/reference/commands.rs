//! What the operator's commands select, change and report.

use std::collections::{BTreeMap, BTreeSet};

use super::marks::Unsent;
use super::refusal::{Accepted, Refusal, determined, possible};
use super::relay::Destination;
use super::{Event, EventId, Item, Model, Process, Relay, Unread, Wait};
use crate::model::lifecycle::{Command, State};
use crate::model::step::{Feature, RelayName, Replay, Request, Selector};

impl Model {
    pub(super) fn request(&mut self, request: Request, name: RelayName, selector: Selector) -> Accepted {
        let command = match request {
            Request::Retry | Request::Remap => Command::Retry,
            Request::Park => Command::Park,
            Request::Discard => Command::Discard,
            Request::Send => Command::Send,
            Request::Cancel => Command::Cancel,
        };
        self.relays[name as usize].race_automatic_retry(&self.setup, &self.events, &mut self.choices);
        let selected = self.select_stored(command, name, selector)?;
        if matches!(command, Command::Cancel | Command::Send) {
            let is_caught_up = self.relay(name).is_caught_up();
            self.expect_unstored_timers(command, name, selector, is_caught_up);
        }
        if selected.is_empty() {
            self.expect_unmatched_id(command, name, selector);
        }
        let relay = &mut self.relays[name as usize];
        self.touched = selected.iter().map(|&at| relay.items[at].event.0).collect();
        self.report.counts.push(("/events", selected.len()));
        if selected.is_empty() {
            self.report.wait = Wait::Needless;
        }
        if command == Command::Cancel {
            self.report.counts.push(("/cancelled", selected.len()));
            relay.execute(command, &selected);
            for &at in &selected {
                relay.items[at].is_withdrawn = true;
            }
            return Ok(());
        }
        if selected.is_empty() {
            return Ok(());
        }
        if request == Request::Remap {
            let keys: BTreeSet<_> = selected.iter().filter_map(|&at| relay.items[at].key).collect();
            let is_retried = |(at, item): &(usize, &mut Item)| {
                let is_stored = matches!(item.state, State::Quarantined | State::Retrying | State::Spilled);
                selected.contains(at) || is_stored && item.key.is_some_and(|key| keys.contains(&key))
            };
            let mut may_stay = false;
            for (_, item) in relay.items.iter_mut().enumerate().filter(is_retried) {
                let event = &self.events[&item.event];
                may_stay |=
                    event.is_malformed || !event.has_row || item.destination != Destination::Configured;
                // A copy for another destination is not rebuilt. Without the row, only the route is, and it stays the same.
                item.is_malformed &=
                    event.is_malformed || !event.has_row || item.destination != Destination::Configured;
            }
            // Whether the route alone can be rebuilt depends on the settings.
            self.report.fails |= may_stay && self.choices.either();
        }
        if command == Command::Discard && matches!(selector, Selector::All | Selector::Aggregate(_)) {
            let keys: BTreeSet<_> = selected.iter().filter_map(|&at| relay.items[at].key).collect();
            let followers = relay.items.iter().filter(|item| item.key.is_some_and(|key| keys.contains(&key)));
            self.report.unread = Some(Unread::of(followers, &[State::Unread], &self.events));
            relay.discard_followers(&self.setup, &selected)?;
        }
        let before = relay.items.clone();
        relay.execute(command, &selected);
        let affected: Vec<_> =
            (0..before.len()).filter(|&at| before[at].state != relay.items[at].state).collect();
        self.touched.extend(affected.iter().map(|&at| before[at].event.0));
        self.report.counts.push(("/followers", affected.len() - selected.len()));
        relay.settle(&self.setup, &self.events, &mut self.choices)?;
        let count =
            |states: &[State]| affected.iter().filter(|&&at| states.contains(&relay.items[at].state)).count();
        let delivered = count(&[State::Delivered, State::Dropped]);
        if count(&[State::Retrying]) > 0 {
            (self.report.wait, self.report.fails) = (Wait::Briefly, true);
        } else {
            let is_retry = matches!(command, Command::Retry | Command::Send);
            self.report.fails |= is_retry && delivered < affected.len();
            self.report.counts.extend([
                ("/became/delivered", delivered),
                ("/became/discarded", count(&[State::Discarded])),
            ]);
            let quarantined = match (is_retry, self.setup.has(Feature::AutoRetry)) {
                (false, _) => "/became/parked",
                (true, false) => "/became/parked_again",
                // An automatic retry may follow the failure at once.
                (true, true) => "/became/parked_again + /became/released",
            };
            self.report.counts.push((quarantined, count(&[State::Quarantined])));
        }
        Ok(())
    }

    /// A command must fail if `--id` selects nothing, unless the event may already be stored in the state that it leads to.
    fn expect_unmatched_id(&mut self, command: Command, name: RelayName, selector: Selector) {
        let Selector::Id(label) = selector else { return };
        let may_be_done = |item: &Item| match command {
            Command::Park => item.state == State::Quarantined,
            Command::Retry | Command::Send => {
                item.was_delivered
                    || matches!(
                        item.state,
                        State::Retrying | State::Spilled | State::Dropped | State::Cancelled | State::Erased
                    )
            }
            _ => matches!(item.state, State::Discarded | State::Cancelled | State::Erased),
        };
        let may_pass =
            self.relay(name).items.iter().any(|item| item.event == EventId(label, 0) && may_be_done(item));
        self.report.fails |= !may_pass || self.choices.either();
    }

    /// `scheduled cancel` and `send` must fail if they select a timer that the relay has not stored. While the relay is behind,
    /// they cannot tell such a timer from one that it has sent or skipped but not acknowledged, so they may fail for that too.
    /// `send` must not fail because of a timer that is already due.
    pub(super) fn expect_unstored_timers(
        &mut self,
        command: Command,
        name: RelayName,
        selector: Selector,
        is_caught_up: bool,
    ) {
        if !matches!(selector, Selector::All | Selector::Id(_) | Selector::Aggregate(_) | Selector::Type(_)) {
            return;
        }
        let is_selected = |item: &&Item| {
            let event = &self.events[&item.event];
            item.is_timed
                && !item.is_replay
                && event.has_row
                && !event.is_cancelled
                && !(event.is_due && command == Command::Send)
                && is_match(event, selector)
        };
        let states: Vec<_> =
            self.relay(name).items.iter().filter(is_selected).map(|item| item.state).collect();
        let is_unread = states.iter().any(|state| matches!(state, State::Unread | State::Missed));
        let is_unclear = !is_caught_up
            && states.iter().any(|state| matches!(state, State::Delivered | State::Dropped | State::Skipped));
        self.report.fails |= is_unread || is_unclear && self.choices.either();
    }

    /// The indexes of the items that match `selector` and to whose state `command` applies.
    pub(super) fn select_stored(
        &self,
        command: Command,
        name: RelayName,
        selector: Selector,
    ) -> Accepted<Vec<usize>> {
        let items = &self.relay(name).items;
        let listed = |label, skipped| {
            let is_listed =
                |item: &Item| matches!(item.state, State::Quarantined | State::Retrying | State::Scheduled);
            (0..items.len())
                .filter(|&at| items[at].event == EventId(label, 0) && is_listed(&items[at]))
                .nth(skipped)
                .ok_or(Refusal::Impossible)
        };
        let position = match selector {
            Selector::Position(label) => Some(listed(label, 0)?),
            Selector::SecondPosition(label) => Some(listed(label, 1)?),
            _ => None,
        };
        possible(self.is_selectable(selector))?;
        let sends_scheduled =
            command == Command::Retry && (position.is_some() || matches!(selector, Selector::Id(_)));
        let is_selected = |&at: &usize| {
            let item = &items[at];
            let is_match = match selector {
                Selector::Reason(reason) => item.reason == reason,
                // A copy for another destination is stored under a separate aggregate.
                Selector::Aggregate(_) if item.destination != Destination::Configured => false,
                _ => position
                    .map_or_else(|| is_match(&self.events[&item.event], selector), |position| position == at),
            };
            is_match
                && (item.state.after(command).is_some() || sends_scheduled && item.state == State::Scheduled)
        };
        Ok((0..items.len()).filter(is_selected).collect())
    }

    fn is_selectable(&self, selector: Selector) -> bool {
        match selector {
            Selector::Id(label) => self.events.contains_key(&EventId(label, 0)),
            Selector::Aggregate(_) => !self.setup.has(Feature::Unordered),
            _ => true,
        }
    }

    pub(super) fn replay(&mut self, mode: Replay, name: RelayName, selector: Selector) -> Accepted {
        possible(self.is_selectable(selector) && self.relay(name).process != Process::Lost)?;
        let destination = match mode {
            Replay::ToQueue => Destination::Queue,
            Replay::ToExchange => Destination::Audit,
            Replay::Plain | Replay::DuringUpdate | Replay::DuringVacuum => Destination::Configured,
        };
        let relay = &mut self.relays[name as usize];
        let rows = self.events.values().filter(|event| event.has_row && is_match(event, selector));
        let (filtered, rows): (Vec<_>, Vec<_>) = rows.partition(|event| event.is_filtered);
        let is_absent = matches!(selector, Selector::Aggregate(_)) && filtered.is_empty() && rows.is_empty();
        self.touched = rows.iter().map(|event| event.id.0).collect();
        let originals: BTreeMap<_, _> = relay
            .items
            .iter()
            .filter(|item| !item.is_replay)
            .map(|item| (item.event, item.clone()))
            .collect();
        let (withdrawn, rows): (Vec<_>, Vec<_>) =
            rows.into_iter().partition(|event| originals[&event.id].is_withdrawn);
        let is_named = matches!(selector, Selector::Id(_));
        let is_discarded = |event: &Event| originals[&event.id].state == State::Discarded;
        let (discarded, mut rows): (Vec<_>, Vec<_>) = rows.into_iter().partition(|event| {
            is_discarded(event) && !is_named && !is_revived(&relay.items, &originals[&event.id], destination)
        });
        rows.sort_by_key(|event| event.time());
        let has_period = matches!(selector, Selector::AnyAge | Selector::Old | Selector::Aggregate(_));
        let lacks_rows = self.was_pruned || name == RelayName::First && self.settings.deletes();
        self.report.fails = is_absent || is_named && rows.is_empty() || has_period && lacks_rows;
        let revives = is_named && rows.iter().any(|event| is_discarded(event));
        self.report.counts.extend([("/events", rows.len()), ("/filtered", filtered.len())]);
        // Earlier releases lack these keys.
        let added = [("/withdrawn", withdrawn.len()), ("/discarded", discarded.len())];
        self.report.counts.extend(added.into_iter().filter(|&(_, count)| count > 0));
        self.report.warning = revives.then_some("discard");
        let is_paced = matches!(mode, Replay::DuringUpdate | Replay::DuringVacuum);
        if rows.is_empty() {
            return possible(!is_paced);
        }
        let first = relay.items.len();
        for event in
            rows.iter().filter(|event| !event.is_cancelled && originals[&event.id].state.is_replayable())
        {
            relay.push(&self.setup, event, Some(destination));
        }
        for item in
            relay.items.iter_mut().filter(|item| revives && item.event == rows[0].id && !item.is_replay)
        {
            item.revived_for.insert(destination);
        }
        relay.items[first..].iter_mut().for_each(|copy| copy.is_revival = revives);
        relay.settle(&self.setup, &self.events, &mut self.choices)?;
        let copies = &relay.items[first..];
        let count = |states: &[State]| copies.iter().filter(|item| states.contains(&item.state)).count();
        let is_late = |item: &Item| item.state == State::Scheduled && self.events[&item.event].is_due;
        let unfinished = count(&[State::Unread, State::Outstanding, State::Spilled, State::Retrying]) > 0
            || copies.iter().any(is_late);
        if unfinished || relay.process != Process::Running {
            // Only a running relay can report that it has dropped the copy of a cancelled event.
            self.report.wait = if unfinished { Wait::Briefly } else { Wait::No };
            self.report.fails |= unfinished;
            return possible(!is_paced);
        }
        let (parked, unrouted) = (count(&[State::Quarantined]), count(&[State::Dropped]));
        self.report.counts.extend([("/parked", parked), ("/unrouted", unrouted)]);
        let dropped = rows.len() - copies.len() + count(&[State::Cancelled]);
        let added = [("/scheduled", count(&[State::Scheduled])), ("/dropped", dropped)];
        self.report.counts.extend(added.into_iter().filter(|&(_, count)| count > 0));
        self.report.fails |= parked + unrouted > 0 || is_named && dropped > 0;
        if is_paced {
            possible((2..100).contains(&rows.len()))?;
        }
        Ok(())
    }

    pub(super) fn cancel_replays(&mut self, name: RelayName) {
        let relay = &mut self.relays[name as usize];
        self.touched.clear();
        for item in relay.items.iter_mut().filter(|item| item.is_replay) {
            self.touched.insert(item.event.0);
            if matches!(item.state, State::Unread | State::Outstanding | State::Spilled | State::Scheduled) {
                (item.state, relay.has_dropped) = (State::Cancelled, true);
            }
        }
    }

    pub(super) fn erase(&mut self, selector: Selector) -> Accepted {
        possible(self.is_selectable(selector))?;
        let selected = self
            .relays
            .iter()
            .flat_map(|relay| &relay.items)
            .filter(|item| is_match(&self.events[&item.event], selector));
        self.report.unread =
            Some(Unread::of(selected, &[State::Unread, State::Outstanding, State::Missed], &self.events));
        let mut erased = BTreeSet::new();
        let mut rows = 0;
        for event in self.events.values_mut().filter(|event| is_match(event, selector)) {
            erased.insert(event.id);
            rows += usize::from(std::mem::take(&mut event.has_row));
        }
        self.touched = erased.iter().map(|id| id.0).collect();
        self.report.counts.push(("/rows/outbox", rows));
        let items =
            self.relays.iter().flat_map(|relay| &relay.items).filter(|item| erased.contains(&item.event));
        // A row is scheduled until the relay notices that the application or `replay --cancel` has cancelled it.
        if items.clone().all(|item| item.state != State::Cancelled || item.is_withdrawn) {
            self.report.counts.push(("/discarded", items.filter(|item| item.state.is_stored()).count()));
        }
        // The command waits for no other event and for no stopped relay, so it always succeeds.
        for relay in &mut self.relays {
            relay.race_automatic_retry(&self.setup, &self.events, &mut self.choices);
            for item in relay.items.iter_mut().filter(|item| erased.contains(&item.event)) {
                if let Some(state) = item.state.after(Command::Erase) {
                    (item.erased_as, item.state, item.is_halting) = (Some(item.state), state, false);
                }
            }
        }
        Ok(())
    }

    pub(super) fn prune(&mut self) -> Accepted {
        determined(self.relays.iter().all(Relay::is_caught_up), "pruning while a relay is behind")?;
        let items = self.relays.iter().flat_map(|relay| &relay.items);
        // The age of a timer counts from its due time, unless it is cancelled for every relay.
        let waits_for_due_time = |item: &Item| {
            let event = &self.events[&item.event];
            let is_wanted = item.state == State::Scheduled || !item.is_replay && !item.is_withdrawn;
            event.is_timed() && !event.is_due && !event.is_cancelled && is_wanted
        };
        let kept = items.filter(|item| item.state.keeps_row() || waits_for_due_time(item));
        let mut kept: BTreeSet<_> = kept.map(|item| item.event).collect();
        for event in self.events.values().filter(|event| event.has_row) {
            if !kept.contains(&event.id)
                && let Some(reason) = self.unsent(event)?
            {
                kept.insert(event.id);
                self.report.fails |= reason == Unsent::Undecided;
            }
        }
        let mut rows = 0;
        for event in self.events.values_mut().filter(|event| event.has_row) {
            self.touched.insert(event.id.0);
            event.has_row = kept.contains(&event.id);
            rows += usize::from(!event.has_row);
        }
        self.report.counts.push(("/0/rows", rows));
        self.was_pruned |= rows > 0;
        Ok(())
    }
}

/// Whether `replay --id` has sent a discarded event to its own route or to `destination`, and that copy was not discarded too.
fn is_revived(items: &[Item], original: &Item, destination: Destination) -> bool {
    [Destination::Configured, destination].iter().filter(|to| original.revived_for.contains(*to)).any(|to| {
        let is_copy =
            |item: &&Item| item.is_revival && (item.event, item.destination) == (original.event, *to);
        items.iter().rfind(is_copy).is_none_or(|copy| copy.state != State::Discarded)
    })
}

pub(super) fn is_match(event: &Event, selector: Selector) -> bool {
    match selector {
        Selector::All | Selector::AnyAge => true,
        Selector::Id(label) => event.id == EventId(label, 0),
        Selector::Aggregate(aggregate) => event.aggregate == aggregate,
        Selector::Type(route) => event.route == route,
        Selector::Old | Selector::Reason(_) | Selector::Position(_) | Selector::SecondPosition(_) => false,
    }
}
