//! Executes *unapplied* requests, which name rows that their command has not changed. Releases up to 0.13.0 may have left
//! some in the source.
//!
//! A request that parks or discards rows runs only when none of them is in flight. A row that gets confirmed is therefore
//! marked `delivered`, and any other is not sent again. All loaded rows of an aggregate are dropped together, and those
//! that remain released are read again in order.
//!
//! The discard of an erasure or a cancellation finds its rows already changed, and only drops their copies in memory.

use std::collections::HashSet;
use std::time::Duration;

use super::Quarantine;
use super::task_queue::Item;
use crate::ack::PendingAck;
use crate::context::{Context, Notice};
use crate::message::AggregateHash;
use crate::outbox::{Command, OperatorAction, Request};
use crate::publish::{RetriedRow, Scheduler};

impl Quarantine {
    /// Queues an operator's request. `ack` completes when the request has been executed.
    pub(crate) fn submit(&mut self, cx: &mut Context, command: Command, ack: PendingAck) {
        let Command { verb, request, .. } = command;
        let bytes = super::buffer_bytes(&request);
        cx.buffer.add(bytes);
        self.tasks.push(Item::Request(verb, request, Some((ack, bytes))));
    }

    /// Updates the index after a request has changed this number of `rows`.
    pub(super) fn on_executed(
        &mut self,
        cx: &mut Context,
        scheduler: &mut Scheduler,
        now: Duration,
        (action, request): (OperatorAction, &Request),
        rows: u64,
        aggregates: Vec<AggregateHash>,
    ) {
        self.retries.on_request(request, &aggregates);
        match action {
            OperatorAction::Retry => {
                self.index.set_releasing(aggregates, true);
                self.retries.note_more();
                // An operator who retries has probably fixed a route.
                scheduler.probe_routes_now(now);
            }
            OperatorAction::Discard => {
                self.on_rows_resolved(rows, &aggregates);
                // The broker may have rejected only the discarded messages.
                scheduler.end_pauses(now);
                // An erasure has changed its rows before it submitted the request, so the counts are unknown.
                if rows < request.positions.len() as u64 {
                    self.waiting.on_task_failed();
                    self.waiting.on_erased(&aggregates);
                }
            }
            OperatorAction::Park => self.index.set_releasing(aggregates, false),
        }
        cx.telemetry.notify(Notice::Followed { id: request.id, verb: action.as_str(), rows });
    }

    /// Cancels the retry of the rows that the next request parks or discards.
    pub(super) fn cancel_retries(&mut self, scheduler: &mut Scheduler) {
        if let Some((action, request)) = self.tasks.start_cancel() {
            let rows = scheduler.retried_rows();
            let keys: HashSet<_> = request.aggregates.iter().collect();
            let positions: HashSet<_> = request.positions.iter().collect();
            let loaded: HashSet<_> = rows.iter().map(|(_, row)| &row.position).collect();
            // Parking a row parks its whole aggregate. Only the table knows the aggregate of a row that is not
            // loaded, so in that case every retry is cancelled.
            let all = action == OperatorAction::Park && !positions.is_subset(&loaded);
            let is_affected = |row: &RetriedRow| {
                let with_aggregate = all || row.order_key.is_some_and(|key| keys.contains(&key));
                positions.contains(&row.position) || (with_aggregate && !row.is_waiting)
            };
            scheduler.cancel(&rows.iter().filter(|(_, row)| is_affected(row)).map(|(id, _)| *id).collect());
        }
    }
}
