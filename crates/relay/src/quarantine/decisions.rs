//! Brings the relay's memory in line with the decisions of operators.
//!
//! A command changes the rows in its own transaction, so every later task sees the decision. What is left to the relay
//! concerns only its memory:
//!
//! 1. It learns of the decision from the stream or, if a task shows it first, from a survey.
//! 2. It stops sending the loaded rows that the decision names, and waits for those that are at the broker. A confirmed
//!    row becomes `delivered` whatever the decision was.
//! 3. A [`Task::Refresh`](super::task::Task::Refresh) reads the state of the aggregates for the index, and tells the
//!    waiting command that its result is final.
//!
//! An erasure also selects events that have no row. Step 2 marks those that are in memory, and the others are dropped as they
//! are read.
//!
//! These steps are idempotent, so it does not matter that a decision usually arrives in both ways.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ops::Range;
use std::time::Duration;

use super::Quarantine;
use super::loaded::unit_of;
use super::row::Unit;
use super::task::Refresh;
use super::task_queue::Item;
use crate::ack::PendingAck;
use crate::context::{Context, Notice};
use crate::message::{AggregateHash, AggregateKey};
use crate::outbox::{Command, Decision, Erasures, EventIdentity, OperatorAction, Request};
use crate::pgoutput::Position;
use crate::publish::{OutstandingEvent, RetriedRow, Scheduler};

/// The decisions of one replication session, by their ids in `postrider.command`. Ids increase in the order of commits.
#[derive(Debug, Default)]
pub(super) struct Decisions {
    /// The last decision that a task has shown.
    latest: i64,
    /// The decisions up to this one have been read.
    read: i64,
    /// The rows of the decisions up to this one are no longer sent.
    seen: i64,
    /// The decisions whose rows may be loaded.
    pending: Vec<Pending>,
    /// The number of refresh tasks that are queued or running.
    refreshing: usize,
    /// The positions of the unread followers of aggregates that were discarded before this session.
    discarded: BTreeMap<AggregateHash, Range<Position>>,
    /// The end of the last of those ranges.
    discarded_end: Position,
    /// The last decision that has come through the stream.
    streamed: i64,
    /// The aggregates that a survey has shown to be discarded as a whole, each with that decision. Their events that are
    /// still in the stream must reach the table, where they are stored as discarded.
    discarded_early: HashMap<AggregateHash, i64>,
    /// The erasures whose events may be unread.
    erased: Erasures,
}

#[derive(Debug)]
struct Pending {
    decision: Decision,
    /// A decision from the stream holds the slot back, and occupies this many bytes of the buffer.
    streamed: Option<(PendingAck, usize)>,
    /// The units that have yet to leave memory. `None` until they have been withdrawn from the scheduler.
    units: Option<BTreeSet<Unit>>,
    /// The events of an erasure that were at the broker, and those of them that it has confirmed since.
    in_flight: BTreeSet<Position>,
    delivered: BTreeSet<Position>,
    outcome: Outcome,
}

/// What the command can be told before the units have left memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Unknown,
    /// None of the decision's own rows was sent. The units only wait for the results of other rows.
    Final,
    Reported,
}

impl Decisions {
    /// Starts after the decision `last`, which the newly loaded index reflects.
    pub(super) fn start_after(
        &mut self,
        last: i64,
        discarded: Vec<(AggregateHash, Range<Position>)>,
        erased: Erasures,
    ) {
        self.erased = erased;
        (self.latest, self.read, self.seen) = (last, last, last);
        self.discarded_end = discarded.iter().map(|(_, range)| range.end).max().unwrap_or_default();
        self.discarded = discarded.into_iter().collect();
    }

    /// Returns the event's aggregate if a decision before this session has discarded it together with this event.
    /// Positions must be passed in stream order.
    pub(super) fn discarded_with(
        &mut self,
        aggregate: Option<&AggregateKey>,
        position: Position,
    ) -> Option<AggregateHash> {
        if position >= self.discarded_end {
            self.discarded.clear();
            return None;
        }
        let key = AggregateHash::of(aggregate?);
        self.discarded.get(&key)?.contains(&position).then_some(key)
    }

    /// Returns whether the task is the first to show this decision.
    pub(super) fn on_task_result(&mut self, last_decision: i64) -> bool {
        std::mem::replace(&mut self.latest, last_decision) != last_decision
    }

    /// If there are decisions that have not been read, the id after which they start.
    pub(super) fn unread_after(&self) -> Option<i64> {
        (self.latest > self.read).then_some(self.read)
    }

    /// Adds what a survey has found after [`Self::unread_after`]. It finds nothing if the relay may not read the
    /// requests, and the decisions then arrive only through the stream.
    pub(super) fn on_surveyed(&mut self, decisions: Vec<Decision>) {
        if decisions.is_empty() {
            self.read = self.read.max(self.latest);
        }
        for decision in decisions {
            self.push(decision, None);
        }
    }

    fn push(&mut self, decision: Decision, streamed: Option<(PendingAck, usize)>) {
        let Command { verb, request, .. } = &decision.command;
        self.read = self.read.max(request.id);
        if streamed.is_some() {
            self.streamed = request.id;
            self.discarded_early.retain(|_, id| *id > request.id);
        } else if *verb == OperatorAction::Discard && request.id > self.streamed {
            self.discarded_early.extend(request.aggregates.iter().map(|key| (*key, request.id)));
        }
        match &decision.erasure {
            // The stream has passed all events that precede the request.
            Some(erasure) if streamed.is_some() => self.erased.remove(erasure),
            Some(erasure) => self.erased.add(erasure),
            None => {}
        }
        let (in_flight, delivered) = Default::default();
        self.pending.push(Pending {
            decision,
            streamed,
            units: None,
            in_flight,
            delivered,
            outcome: Outcome::Unknown,
        });
    }

    /// Whether the stream has yet to reach a decision that discarded the aggregate as a whole.
    pub(super) fn has_unread_followers(&self, key: AggregateHash) -> bool {
        self.discarded_early.contains_key(&key)
    }

    /// The id of the last decision, if the index reflects all of them.
    pub(super) fn settled(&self) -> Option<i64> {
        (self.unread_after().is_none() && self.pending.is_empty() && self.refreshing == 0)
            .then_some(self.latest)
    }

    pub(super) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }
}

impl Quarantine {
    /// Takes a decision from the stream. `ack` completes once the index reflects it.
    pub(crate) fn on_streamed_decision(&mut self, cx: &mut Context, decision: Decision, ack: PendingAck) {
        let bytes = super::buffer_bytes(&decision.command.request);
        cx.buffer.add(bytes);
        self.decisions.push(decision, Some((ack, bytes)));
    }

    /// Whether an event that was just read is erased. The event's own time can be that of its insert, so this takes the
    /// time of the commit.
    pub(crate) fn is_erased(
        &self,
        aggregate: Option<&AggregateKey>,
        event: &OutstandingEvent,
        committed_us: i64,
    ) -> bool {
        let erased = &self.decisions.erased;
        !erased.is_empty() && erased.contains(EventIdentity { committed_us, ..event.identity(aggregate) })
    }

    /// Stops sending the events of new decisions. This waits for the running task, which may have read such a row before
    /// the decision committed.
    pub(super) fn withdraw_decided_rows(&mut self, scheduler: &mut Scheduler) {
        let Decisions { pending, seen, .. } = &mut self.decisions;
        if self.tasks.is_running() || pending.iter().all(|pending| pending.units.is_some()) {
            return;
        }
        let unsent = scheduler.retried_rows();
        let confirmed: Vec<_> =
            self.retries.delivered().iter().chain(self.waiting.delivered()).copied().collect();
        let sent: HashSet<_> =
            scheduler.in_flight().chain(confirmed.iter().map(|row| row.position)).collect();
        let loaded: Vec<_> = unsent.iter().map(|(_, row)| row).chain(&confirmed).collect();
        let (mut stopped, mut erasures) = (BTreeSet::new(), Vec::new());
        for pending in pending.iter_mut().filter(|pending| pending.units.is_none()) {
            let Command { verb, request, .. } = &pending.decision.command;
            let rows = if *verb == OperatorAction::Retry { Vec::new() } else { named_rows(request, &loaded) };
            if !rows.is_empty() && rows.iter().all(|row| !sent.contains(&row.position)) {
                pending.outcome = Outcome::Final;
            }
            stopped.extend(pending.units.insert(rows.into_iter().map(unit_of).collect()).iter().copied());
            *seen = request.id.max(*seen);
            erasures
                .extend(pending.decision.erasure.as_ref().map(|erasure| (erasure, &mut pending.in_flight)));
        }
        let ids = unsent.iter().filter(|(_, row)| stopped.contains(&unit_of(row))).map(|(id, _)| *id);
        scheduler.cancel(&ids.collect());
        // This comes last, because it can put aggregates on the failed list, where they cannot be cancelled.
        for (erasure, in_flight) in erasures {
            self.tasks.erase(erasure);
            self.waiting.erase(erasure);
            *in_flight = scheduler.erase(erasure);
        }
    }

    /// Queues a refresh for each decision whose units have left memory, and an earlier one if its outcome is final before
    /// that. Call it before a task could load the units again.
    pub(super) fn queue_refreshes(&mut self, scheduler: &mut Scheduler) {
        let Decisions { pending, seen, refreshing, .. } = &mut self.decisions;
        let confirmed = scheduler.take_erased_confirms();
        for Pending { units, in_flight, delivered, .. } in pending.iter_mut() {
            if let Some(units) = units {
                units.retain(|unit| self.retries.is_loaded(*unit) || self.waiting.is_unit_loaded(*unit));
            }
            if !in_flight.is_empty() {
                delivered.extend(confirmed.iter().filter(|position| in_flight.contains(position)));
                *in_flight = scheduler.in_flight().filter(|position| in_flight.contains(position)).collect();
            }
        }
        let is_settled = |pending: &mut Pending| {
            pending.units.as_ref().is_some_and(BTreeSet::is_empty) && pending.in_flight.is_empty()
        };
        let settled = pending.extract_if(.., is_settled);
        let mut due: Vec<_> = settled.map(|one| (one.decision, one.streamed, one.delivered.len())).collect();
        for one in pending.iter_mut().filter(|one| one.outcome == Outcome::Final) {
            one.outcome = Outcome::Reported;
            due.push((one.decision.clone(), None, 0));
        }
        let mut due = due.into_iter();
        while let Some((decision, streamed, delivered)) = due.next() {
            let unknown =
                pending.iter().filter(|other| other.outcome == Outcome::Unknown).map(|other| &other.decision);
            // A command reads the number of delivered events as soon as its decision is settled.
            let unrecorded =
                due.as_slice().iter().filter(|(.., delivered)| *delivered > 0).map(|(other, ..)| other);
            let unsettled = unknown.chain(unrecorded).map(|other| other.command.request.id).collect();
            let refresh =
                Refresh { decision, is_streamed: streamed.is_some(), seen: *seen, unsettled, delivered };
            self.tasks.push(Item::Refresh(refresh, streamed));
            *refreshing += 1;
        }
    }

    /// Updates the index with the result of a refresh.
    pub(super) fn on_refreshed(
        &mut self,
        cx: &mut Context,
        scheduler: &mut Scheduler,
        now: Duration,
        refresh: &Refresh,
        aggregates: &[(AggregateHash, Option<bool>)],
    ) {
        let Decision { command: Command { verb, request, .. }, rows, .. } = &refresh.decision;
        for (key, released) in aggregates {
            self.index.set_releasing([*key], *released == Some(true));
            if released.is_none() {
                self.unpark(*key);
            }
        }
        let keys: Vec<_> = aggregates.iter().map(|(key, _)| *key).collect();
        self.retries.on_request(request, &keys);
        self.retries.note_more();
        self.waiting.on_erased(&keys);
        match verb {
            // An operator who retries has probably fixed a route.
            OperatorAction::Retry => scheduler.probe_routes_now(now),
            // The broker may have rejected only the discarded messages.
            OperatorAction::Discard => scheduler.end_pauses(now),
            OperatorAction::Park => {}
        }
        self.decisions.refreshing -= 1;
        if self.decisions.refreshing == 0 {
            self.waiting.count_now();
        }
        if refresh.is_streamed {
            cx.telemetry.notify(Notice::Followed { id: request.id, verb: verb.as_str(), rows: *rows });
        }
    }
}

/// Those of the `rows` that a request names.
fn named_rows<'a>(request: &Request, rows: &[&'a RetriedRow]) -> Vec<&'a RetriedRow> {
    let keys: HashSet<_> = request.aggregates.iter().collect();
    let positions: HashSet<_> = request.positions.iter().collect();
    let is_named = |row: &RetriedRow| {
        positions.contains(&row.position)
            || !row.is_waiting && row.order_key.is_some_and(|key| keys.contains(&key))
    };
    rows.iter().copied().filter(|row| is_named(row)).collect()
}
