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
//! These steps are idempotent, so it does not matter that a decision usually arrives in both ways.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ops::Range;
use std::time::Duration;

use super::Quarantine;
use super::task::{Refresh, Unit};
use super::task_queue::Item;
use super::turns::unit_of;
use crate::ack::PendingAck;
use crate::context::{Context, Notice};
use crate::message::{AggregateHash, AggregateKey};
use crate::outbox::{Command, Decision, OperatorAction, Request};
use crate::pgoutput::Position;
use crate::publish::{RetriedRow, Scheduler};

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
}

#[derive(Debug)]
struct Pending {
    decision: Decision,
    /// A decision from the stream holds the slot back, and occupies this many bytes of the buffer.
    streamed: Option<(PendingAck, usize)>,
    /// The units that have yet to leave memory. `None` until they have been withdrawn from the scheduler.
    units: Option<BTreeSet<Unit>>,
}

impl Decisions {
    /// Starts after the decision `last`, which the newly loaded index reflects.
    pub(super) fn start_after(&mut self, last: i64, discarded: Vec<(AggregateHash, Range<Position>)>) {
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
        self.read = self.read.max(decision.command.request.id);
        self.pending.push(Pending { decision, streamed, units: None });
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

    /// Stops sending the rows of new decisions. This waits for the running task, which may have read such a row before
    /// the decision committed.
    pub(super) fn withdraw_decided_rows(&mut self, scheduler: &mut Scheduler) {
        let Decisions { pending, seen, .. } = &mut self.decisions;
        if self.tasks.is_running() || pending.iter().all(|pending| pending.units.is_some()) {
            return;
        }
        let unsent = scheduler.retried_rows();
        let confirmed = self.retries.delivered().iter().chain(self.waiting.delivered());
        let loaded: Vec<_> = unsent.iter().map(|(_, row)| row).chain(confirmed).collect();
        let mut stopped = BTreeSet::new();
        for Pending { decision, units, .. } in pending.iter_mut().filter(|pending| pending.units.is_none()) {
            let Command { verb, request, .. } = &decision.command;
            let rows = if *verb == OperatorAction::Retry { &[] } else { &loaded[..] };
            stopped.extend(units.insert(named_units(request, rows)).iter().copied());
            *seen = request.id.max(*seen);
        }
        let ids = unsent.iter().filter(|(_, row)| stopped.contains(&unit_of(row))).map(|(id, _)| *id);
        scheduler.cancel(&ids.collect());
    }

    /// Queues a refresh for each decision whose units have left memory. Call it before a task could load them again.
    pub(super) fn queue_refreshes(&mut self) {
        let Decisions { pending, seen, refreshing, .. } = &mut self.decisions;
        for units in pending.iter_mut().filter_map(|pending| pending.units.as_mut()) {
            units.retain(|unit| self.retries.is_loaded(*unit) || self.waiting.is_unit_loaded(*unit));
        }
        let is_settled = |pending: &mut Pending| pending.units.as_ref().is_some_and(BTreeSet::is_empty);
        let settled: Vec<_> = pending.extract_if(.., is_settled).collect();
        for Pending { decision, streamed, .. } in settled {
            let unsettled = pending.iter().map(|other| other.decision.command.request.id).collect();
            let refresh = Refresh { decision, is_streamed: streamed.is_some(), seen: *seen, unsettled };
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
        let Decision { command: Command { verb, request, .. }, rows } = &refresh.decision;
        // A discard of whole aggregates includes their events that are still in the stream. Those must reach the table,
        // where they are stored as discarded, so the aggregates stay parked until the stream has the decision too.
        let awaits_stream = *verb == OperatorAction::Discard && !refresh.is_streamed;
        let kept: HashSet<_> = request.aggregates.iter().filter(|_| awaits_stream).collect();
        for (key, released) in aggregates {
            self.index.set_releasing([*key], *released == Some(true));
            if released.is_none() && !kept.contains(key) {
                self.unpark(*key);
            }
        }
        let keys: Vec<_> = aggregates.iter().map(|(key, _)| *key).collect();
        self.retries.on_request(request, &keys);
        self.retries.mark_more();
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

/// The units of those `rows` that a request names.
fn named_units(request: &Request, rows: &[&RetriedRow]) -> BTreeSet<Unit> {
    let keys: HashSet<_> = request.aggregates.iter().collect();
    let positions: HashSet<_> = request.positions.iter().collect();
    let is_named = |row: &RetriedRow| {
        positions.contains(&row.position)
            || !row.is_waiting && row.order_key.is_some_and(|key| keys.contains(&key))
    };
    rows.iter().filter(|row| is_named(row)).map(|row| unit_of(row)).collect()
}
