//! What one relay does with the events that it reads.

use std::collections::{BTreeMap, BTreeSet};

use super::choices::Choices;
use super::refusal::{Accepted, determined};
use super::{Event, EventId, Events};
use crate::model::lifecycle::{Command, State};
use crate::model::step::{Aggregate, BURST, Feature, Reason, Route, Scope, Setup};
use crate::source::Source;

/// Where a copy is published.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::model) enum Destination {
    Configured,
    /// The queue of [`Route::Placed`], whether it is bound or not.
    Queue,
    Audit,
}

/// The copies that must arrive in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::model) enum OrderKey {
    Aggregate(Destination, Aggregate),
    /// With `outbox.ordered = false`, each event is its own aggregate.
    Event(Destination, EventId),
}

/// The indexes of the undelivered items that share an [`OrderKey`], or of one item that has none.
pub(super) type Unit = Vec<usize>;

/// An event as one relay sees it: either the original or a copy that `replay` has made.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(in crate::model) struct Item {
    pub(in crate::model) event: EventId,
    pub(in crate::model) is_replay: bool,
    pub(in crate::model) state: State,
    pub(in crate::model) reason: Reason,
    pub(super) destination: Destination,
    /// `None` for an item that is outside its aggregate's order.
    pub(super) key: Option<OrderKey>,
    pub(super) is_malformed: bool,
    /// It waits for its due time, outside its aggregate's order. The copy of a timer that has fired does not.
    pub(super) is_timed: bool,
    /// The source will not send the item again.
    pub(super) is_acknowledged: bool,
    /// It has failed under the scope `halt`.
    pub(super) is_halting: bool,
    pub(super) was_delivered: bool,
    /// An operator has cancelled it, for this relay only.
    pub(super) is_withdrawn: bool,
    /// An operator has discarded its aggregate before the relay has read it.
    pub(super) is_discarded: bool,
    /// The destinations to which `replay --id` has sent this discarded event.
    pub(super) revived_for: BTreeSet<Destination>,
    /// It is the copy of such a replay.
    pub(super) is_revival: bool,
    /// An operator has stopped its retry, and has not retried it since.
    pub(super) is_parked: bool,
    /// A gap was dismissed after it was written. The gap begins at the last checkpoint, which can precede its delivery.
    pub(super) may_be_in_gap: bool,
    /// Its state when it was erased.
    pub(super) erased_as: Option<State>,
}

impl Item {
    /// Whether the source may send the item again, and no stored row would stop it.
    pub(super) fn may_be_repeated(&self) -> bool {
        !self.is_acknowledged && matches!(self.state, State::Delivered | State::Dropped | State::Skipped)
    }

    /// Gives the item the order and the reason of one that has not failed.
    pub(super) fn reset(&mut self, setup: &Setup, event: &Event) {
        let key = if setup.has(Feature::Unordered) {
            OrderKey::Event(self.destination, event.id)
        } else {
            OrderKey::Aggregate(self.destination, event.aggregate)
        };
        (self.key, self.is_parked) = ((!self.is_timed).then_some(key), false);
        self.reason = if self.is_timed { Reason::Scheduled } else { Reason::Follower };
    }
}

/// A message in a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::model) struct Message {
    /// The route whose queue receives it, or `None` for the audit queue.
    pub(in crate::model) queue: Option<Route>,
    pub(in crate::model) event: EventId,
    pub(in crate::model) is_replay: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::model) enum Process {
    Running,
    Stopped,
    /// Stopped, and without its slot or trigger.
    Lost,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Answer {
    Confirm,
    Return,
    Reject,
}

/// One relay and its queues.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::model) struct Relay {
    pub(in crate::model) process: Process,
    /// In the order of their positions.
    pub(in crate::model) items: Vec<Item>,
    pub(super) unbound: BTreeSet<Route>,
    pub(in crate::model) full: BTreeSet<Route>,
    /// The aggregates that have left the quarantine by a decision that the relay has not acknowledged.
    pub(super) discarded: BTreeSet<OrderKey>,
    /// The messages that the last step must deliver, in order within each key.
    pub(in crate::model) sent: Vec<(Message, Option<OrderKey>)>,
    /// The messages that the last step may deliver again.
    pub(in crate::model) repeats: BTreeSet<Message>,
    /// The last step dropped an unroutable message or a cancelled copy. Only an acknowledgement proves that it has.
    pub(super) has_dropped: bool,
    /// Some rows were never read, and `find` cannot always tell which.
    pub(super) has_skipped: bool,
}

impl Relay {
    pub(super) fn new() -> Self {
        Self {
            process: Process::Running,
            items: Vec::new(),
            unbound: BTreeSet::new(),
            full: BTreeSet::new(),
            discarded: BTreeSet::new(),
            sent: Vec::new(),
            repeats: BTreeSet::new(),
            has_dropped: false,
            has_skipped: false,
        }
    }

    /// Whether the relay runs and can acknowledge everything that it has read.
    pub(in crate::model) fn is_caught_up(&self) -> bool {
        self.process == Process::Running && self.items.iter().all(|item| item.state != State::Outstanding)
    }

    pub(in crate::model) fn is_halted(&self) -> bool {
        self.items.iter().any(|item| item.is_halting)
    }

    /// Appends an event to the stream. A `destination` makes it the copy of a replay.
    pub(super) fn push(&mut self, setup: &Setup, event: &Event, destination: Option<Destination>) {
        let (is_replay, destination) =
            (destination.is_some(), destination.unwrap_or(Destination::Configured));
        let state = match self.process {
            _ if event.is_filtered => State::Filtered,
            Process::Lost => State::Missed,
            Process::Running | Process::Stopped => State::Unread,
        };
        let mut item = Item {
            event: event.id,
            is_replay,
            state,
            reason: Reason::Follower,
            destination,
            key: None,
            is_malformed: event.is_malformed,
            is_timed: event.is_timed() && !(is_replay && event.is_due),
            is_acknowledged: false,
            is_halting: false,
            was_delivered: false,
            is_withdrawn: false,
            is_discarded: false,
            revived_for: BTreeSet::new(),
            is_revival: false,
            is_parked: false,
            may_be_in_gap: false,
            erased_as: None,
        };
        item.reset(setup, event);
        self.items.push(item);
    }

    /// Ends the session with PostgreSQL, so that the relay forgets its outstanding events.
    pub(super) fn disconnect(&mut self, process: Process) {
        self.process = process;
        for item in self.items.iter_mut().filter(|item| item.state == State::Outstanding) {
            (item.state, item.is_halting) = (State::Unread, false);
        }
    }

    /// Starts a session, in which the source may send every unacknowledged item again. Returns the indexes of the
    /// duplicates that are unread again.
    ///
    /// A duplicate that would be delivered at once changes no state, so it is merely allowed to arrive. Any other is
    /// treated like a new event if the source sends it, and both outcomes are followed.
    pub(super) fn connect(&mut self, setup: &Setup, events: &Events, choices: &mut Choices) -> Vec<usize> {
        self.process = Process::Running;
        let is_troubled = |item: &Item| {
            let event = &events[&item.event];
            item.is_malformed
                || item.state == State::Skipped && item.is_timed
                || self.answer(item, event) != Answer::Confirm
        };
        let is_blocking =
            |item: &&Item| item.state.is_stored() || item.may_be_repeated() && is_troubled(item);
        let blocked: BTreeSet<_> =
            self.items.iter().filter(is_blocking).filter_map(|item| item.key).collect();
        let (uncertain, harmless): (Vec<_>, Vec<_>) =
            (0..self.items.len()).filter(|&at| self.items[at].may_be_repeated()).partition(|&at| {
                is_troubled(&self.items[at]) || self.items[at].key.is_some_and(|key| blocked.contains(&key))
            });
        self.repeats
            .extend(harmless.iter().map(|&at| message(&self.items[at], &events[&self.items[at].event])));
        let origin = |at: usize| (self.items[at].event.0, self.items[at].is_replay);
        let mut repeated = Vec::new();
        for written in uncertain.chunk_by(|&one, &other| origin(one) == origin(other)) {
            // The events of a burst have separate transactions, so the source may resume between two of them.
            let transaction = if written.len() <= BURST { 1 } else { written.len() };
            repeated.extend(&written[transaction * choices.below(written.len() / transaction + 1)..]);
        }
        for &at in &repeated {
            let item: &mut Item = &mut self.items[at];
            let event = &events[&item.event];
            item.state = if event.is_cancelled { State::Cancelled } else { State::Unread };
            item.reset(setup, event);
        }
        repeated
    }

    pub(super) fn units(&self) -> Vec<Unit> {
        let mut units = BTreeMap::<_, Unit>::new();
        for (at, item) in self.items.iter().enumerate().filter(|(_, item)| item.state.is_undelivered()) {
            units.entry(item.key.ok_or(at)).or_default().push(at);
        }
        units.into_values().collect()
    }

    /// Marks the unread events of the selected items' aggregates, which a discard of those aggregates includes.
    pub(super) fn discard_followers(&mut self, setup: &Setup, selected: &[usize]) -> Accepted {
        let keys: BTreeSet<_> = selected.iter().filter_map(|&at| self.items[at].key).collect();
        for item in self.items.iter_mut().filter(|item| item.key.is_some_and(|key| keys.contains(&key))) {
            item.is_discarded |= item.state == State::Unread;
            let may_be_captured = setup.source == Source::Polling && item.state == State::Missed;
            determined(!may_be_captured, "losing the trigger with a discarded follower")?;
        }
        self.discarded.extend(keys);
        Ok(())
    }

    /// Applies a decision to the selected items.
    pub(super) fn execute(&mut self, command: Command, items: &[usize]) {
        let keys: BTreeSet<_> = items.iter().filter_map(|&at| self.items[at].key).collect();
        let is_for_aggregates = matches!(command, Command::Retry | Command::Park);
        for (at, item) in self.items.iter_mut().enumerate() {
            let before = item.state;
            if items.binary_search(&at).is_ok() {
                // A retry also sends the scheduled events that it names.
                let sent = item.state.after(Command::Send).filter(|_| command == Command::Retry);
                item.state = item.state.after(command).or(sent).unwrap_or(item.state);
            } else if is_for_aggregates && item.key.is_some_and(|key| keys.contains(&key)) {
                item.state = item.state.after(command).unwrap_or(item.state);
            }
            if item.state != before {
                item.is_parked = command == Command::Park;
            }
        }
    }

    /// Does everything that the relay can do without a further step.
    pub(super) fn settle(&mut self, setup: &Setup, events: &Events, choices: &mut Choices) -> Accepted {
        self.race_late_cancellations(events, choices);
        if self.process != Process::Running {
            return Ok(());
        }
        // A relay that starts may begin an automatic retry before or after it has read its backlog.
        let has_backlog = self.items.iter().any(|item| item.state == State::Unread);
        if has_backlog && setup.has(Feature::AutoRetry) && choices.either() {
            self.retry_automatically(setup, events, choices);
        }
        self.race_followers(events, choices);
        for item in self.items.iter_mut().filter(|item| item.state == State::Unread) {
            item.state = match item.is_discarded {
                true => State::Discarded,
                false if item.is_timed => State::Scheduled,
                false => State::Outstanding,
            };
        }
        let is_unrouted = |item: &Item| self.answer(item, &events[&item.event]) == Answer::Return;
        if !self.items.iter().any(|item| item.is_halting && is_unrouted(item)) {
            self.publish(setup, events)?;
            while self.retry_automatically(setup, events, choices) {
                self.publish(setup, events)?;
            }
        }
        if self.is_caught_up() {
            self.items.iter_mut().for_each(|item| item.is_acknowledged = true);
            self.discarded.clear();
        }
        determined(
            self.is_caught_up() || !self.has_dropped,
            "a dropped message while the relay cannot acknowledge",
        )
    }

    /// A relay continues to read new events while it retries the stored events of an aggregate. A new event of that
    /// aggregate is therefore sent either from memory or from the table. The result differs if the broker rejects the
    /// event, or if it is a replayed copy that fails.
    fn race_followers(&mut self, events: &Events, choices: &mut Choices) {
        let retrying = self.items.iter().filter(|item| item.state == State::Retrying);
        let leaving: BTreeSet<_> =
            retrying.filter_map(|item| item.key).chain(self.discarded.iter().copied()).collect();
        for key in leaving {
            let is_unread =
                |item: &Item| item.key == Some(key) && item.state == State::Unread && !item.is_discarded;
            let first = self.items.iter().position(|item| {
                let answer = self.answer(item, &events[&item.event]);
                let fails = item.is_malformed || answer == Answer::Return;
                is_unread(item) && (answer == Answer::Reject || item.is_replay && fails)
            });
            if let Some(first) = first.filter(|_| choices.either()) {
                for item in self.items[..=first].iter_mut().filter(|item| is_unread(item)) {
                    item.state = State::Retrying;
                }
            }
        }
    }

    /// A cancellation by the application after the due time may or may not stop an event that has yet to be sent.
    fn race_late_cancellations(&mut self, events: &Events, choices: &mut Choices) {
        let is_running = self.process == Process::Running;
        for item in self.items.iter_mut().filter(|item| events[&item.event].is_cancelled_late) {
            let is_unsent = item.state == State::Scheduled || item.state == State::Unread && is_running;
            if is_unsent && choices.either() {
                item.state = State::Cancelled;
            }
        }
    }

    /// Expects the message of a delivered item in its queue.
    pub(super) fn record_delivery(&mut self, at: usize, events: &Events) {
        let item = &self.items[at];
        self.sent.push((message(item, &events[&item.event]), item.key));
    }

    /// Publishes each item that no earlier item of its aggregate blocks.
    fn publish(&mut self, setup: &Setup, events: &Events) -> Accepted {
        // The state of the first undelivered item of each aggregate.
        let mut heads = BTreeMap::new();
        let mut attempted = BTreeSet::new();
        for at in 0..self.items.len() {
            let mut item = self.items[at].clone();
            let event = &events[&item.event];
            if !item.state.is_undelivered() || item.state == State::Scheduled && !event.is_due {
                continue;
            }
            if let Some(&head) = item.key.and_then(|key| heads.get(&key)) {
                follow(&mut item, head);
            } else if item.state != State::Quarantined {
                attempted.insert((item.key, item.key.is_none().then_some(at)));
                self.attempt(setup, &mut item, event);
            }
            if let Some(key) = item.key.filter(|_| item.state.is_undelivered()) {
                heads.entry(key).or_insert(item.state);
            }
            self.items[at] = item;
        }
        // A halted relay sends no probe and acknowledges nothing, so the test cannot tell when it has finished.
        determined(!self.is_halted() || attempted.len() == 1, "another aggregate while the relay halts")
    }

    fn attempt(&mut self, setup: &Setup, item: &mut Item, event: &Event) {
        item.is_halting = false;
        let is_retry = item.state == State::Retrying;
        let reason = match self.answer(item, event) {
            _ if item.is_malformed => Reason::BadHeader,
            Answer::Confirm => {
                (item.state, item.was_delivered) = (State::Delivered, true);
                return self.sent.push((message(item, event), item.key));
            }
            Answer::Reject => {
                if item.state == State::Outstanding && setup.has(Feature::Spilling) {
                    item.state = State::Spilled;
                }
                return;
            }
            Answer::Return if item.is_replay && !is_retry || setup.gives_up_unrouted() => {
                (item.state, self.has_dropped) = (State::Dropped, true);
                return;
            }
            Answer::Return => Reason::Unrouted,
        };
        if setup.scope == Scope::Halt && item.state == State::Outstanding {
            item.is_halting = true;
            return;
        }
        let is_independent =
            setup.scope == Scope::Event || item.is_replay && item.destination == Destination::Configured;
        item.key = item.key.filter(|_| is_retry || !is_independent);
        (item.state, item.reason) = (State::Quarantined, reason);
    }

    fn answer(&self, item: &Item, event: &Event) -> Answer {
        match message(item, event).queue {
            Some(route) if item.destination == Destination::Configured && self.unbound.contains(&route) => {
                Answer::Return
            }
            Some(route) if self.full.contains(&route) => Answer::Reject,
            _ => Answer::Confirm,
        }
    }
}

/// An item that cannot pass the first undelivered item of its aggregate takes on that item's state.
fn follow(item: &mut Item, head: State) {
    if item.is_malformed && head != State::Outstanding {
        item.reason = Reason::BadHeader;
    }
    item.state = head;
}

fn message(item: &Item, event: &Event) -> Message {
    let queue = match item.destination {
        Destination::Configured => Some(event.route),
        Destination::Queue => Some(Route::Placed),
        Destination::Audit => None,
    };
    Message { queue, event: item.event, is_replay: item.is_replay }
}
