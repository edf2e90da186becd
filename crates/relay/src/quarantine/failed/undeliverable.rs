//! Decides which events are quarantined: those that failed permanently, and the later events of their aggregates.

use std::collections::VecDeque;
use std::time::Duration;

use crate::context::{Context, Notice, OutcomeKind, QuarantineScope, Settings, Unrouted};
use crate::message::{AggregateHash, AggregateKey, Reason};
use crate::publish::{AckTarget, AggregateId, DeliveryFailure, OutstandingEvent, Scheduler};
use crate::quarantine::Quarantine;
use crate::quarantine::row::{FailedRetry, RowCause, Scope};
use crate::quarantine::store::EventToStore;
use crate::quarantine::task_queue::Item;

impl Quarantine {
    /// Checks an event that was just read from the stream. Takes it if it already has a row, is scheduled for
    /// `due_us`, or its aggregate is parked or spilled. Otherwise returns it to be published.
    pub(crate) fn intercept(
        &mut self,
        cx: &mut Context,
        aggregate: Option<&AggregateKey>,
        event: OutstandingEvent,
        due_us: Option<i64>,
    ) -> Option<OutstandingEvent> {
        if self.index.was_stored(event.position) {
            cx.telemetry.counters.stored_before += 1;
            event.complete(cx);
        } else if event.is_dropped(cx) {
            event.complete(cx);
        } else if let Some(due_us) = due_us {
            self.waiting.schedule(aggregate, event, due_us);
        } else if let Some(key) = self.decisions.discarded_with(aggregate, event.position) {
            // The table decides whether the event is discarded, so later events must not overtake it until then.
            self.index.park(key, event.position);
            self.store_follower(cx, aggregate, event);
        } else if self.index.blocks(aggregate, event.position) {
            self.store_follower(cx, aggregate, event);
        } else {
            return self.waiting.intercept(aggregate, event);
        }
        None
    }

    /// Quarantines each event that has failed permanently, unless the relay is holding.
    pub(crate) fn handle_undeliverable(
        &mut self,
        cx: &mut Context,
        scheduler: &mut Scheduler,
        now: Duration,
    ) {
        scheduler.update_hold(cx);
        while let Some((id, head)) = scheduler.next_undeliverable() {
            if head.is_dropped(cx) {
                let (_, head) = scheduler.take_head(id);
                self.on_rows_delivered(now, head.retried_row().into_iter().collect());
                head.complete(cx);
                continue;
            }
            let failure = head.failure.as_deref().cloned().expect("an undeliverable event has a failure");
            let scope = scope_of(head, failure.reason, &cx.settings);
            match head.target {
                AckTarget::Slot(_) => {
                    // The failures of a replay are no sign of a problem with live events. Under `halt`, only a
                    // redirected one is exempt, because it is not ordered among them. A hold would keep a backfill from
                    // ending, because no later event can be delivered to end the hold.
                    let is_exempt = head.is_redirected
                        || head.is_backfill
                        || (head.replay.is_some() && cx.settings.scope != QuarantineScope::Halt);
                    if is_exempt || !scheduler.try_hold(cx, now, id, &failure) {
                        self.quarantine(cx, scheduler, id, scope, failure);
                    }
                }
                AckTarget::QuarantineRow(_) => self.park_again(cx, scheduler, id, failure),
                AckTarget::WaitingRow(key) => {
                    let scope = key.map_or(Scope::Event, |_| scope);
                    self.park_waiting_row(cx, scheduler, now, id, scope, failure);
                }
                AckTarget::Canary => scheduler.take_head(id).1.complete(cx),
            }
        }
    }

    /// Parks a spilled or scheduled row and, under [`Scope::Key`], the other waiting rows of its aggregate.
    fn park_waiting_row(
        &mut self,
        cx: &mut Context,
        scheduler: &mut Scheduler,
        now: Duration,
        id: AggregateId,
        scope: Scope,
        failure: DeliveryFailure,
    ) {
        let (_, mut queue) = take_failed(scheduler, id, scope);
        let rows = queue.iter().filter_map(OutstandingEvent::retried_row).collect();
        let head = queue.pop_front().expect("a failed aggregate has a head");
        let (position, attempts, cause) = (head.position, head.attempts, cause_of(&failure));
        let DeliveryFailure { reason, detail, .. } = failure;
        let row = FailedRetry { position, reason, detail: detail.clone(), cause, attempts };
        let followers = self.waiting.on_failed(now, (row, scope), rows);
        *cx.telemetry.counters.quarantined.entry(reason).or_default() += 1;
        head.record(cx, None, OutcomeKind::Quarantined(reason));
        head.complete(cx);
        cx.telemetry.notify(Notice::Quarantined { position, reason, detail, followers });
    }

    /// Quarantines the aggregate's first event and, under [`Scope::Key`], all events queued behind it.
    fn quarantine(
        &mut self,
        cx: &mut Context,
        scheduler: &mut Scheduler,
        id: AggregateId,
        scope: Scope,
        failure: DeliveryFailure,
    ) {
        let (aggregate, mut queue) = take_failed(scheduler, id, scope);
        let head = queue.pop_front().expect("a failed aggregate has a head");
        let (position, followers) = (head.position, queue.len());
        if let (Scope::Key, Some(aggregate)) = (scope, &aggregate) {
            self.index.park(AggregateHash::of(aggregate), position);
        }
        self.store(aggregate.as_ref(), head, scope, failure.clone());
        for event in queue {
            self.store_follower(cx, aggregate.as_ref(), event);
        }
        let DeliveryFailure { reason, detail, .. } = failure;
        cx.telemetry.notify(Notice::Quarantined { position, reason, detail, followers });
    }

    /// Stores an event of a parked aggregate. If it has a failure of its own, that one is logged and stored.
    pub(crate) fn store_follower(
        &mut self,
        cx: &mut Context,
        aggregate: Option<&AggregateKey>,
        mut event: OutstandingEvent,
    ) {
        let failure = if let Some(failure) = event.failure.take() {
            let (position, reason, detail) = (event.position, failure.reason, failure.detail.clone());
            cx.telemetry.notify(Notice::Quarantined { position, reason, detail, followers: 0 });
            *failure
        } else {
            let detail = "an earlier event of its aggregate is parked".to_owned();
            DeliveryFailure::of_message(Reason::Follower, detail)
        };
        // A scheduled event is stored independently, so that retrying its aggregate does not send it early.
        let scope = if failure.reason == Reason::Scheduled { Scope::Event } else { Scope::Key };
        self.store(aggregate, event, scope, failure);
    }

    fn store(
        &mut self,
        aggregate: Option<&AggregateKey>,
        mut event: OutstandingEvent,
        scope: Scope,
        failure: DeliveryFailure,
    ) {
        let cause = cause_of(&failure);
        event.failure = Some(Box::new(failure));
        self.tasks.push(Item::Row(Box::new(EventToStore::new(event, aggregate, scope, cause))));
    }

    /// Parks a row whose retry failed, together with the rows loaded behind it.
    fn park_again(
        &mut self,
        cx: &mut Context,
        scheduler: &mut Scheduler,
        id: AggregateId,
        failure: DeliveryFailure,
    ) {
        let (_, queue) = scheduler.take_queue(id);
        let head = queue.front().expect("a failed aggregate has a head");
        let (position, attempts, cause) = (head.position, head.attempts, cause_of(&failure));
        let DeliveryFailure { reason, detail, .. } = failure;
        head.record(cx, None, OutcomeKind::Quarantined(reason));
        let row = FailedRetry { position, reason, detail: detail.clone(), cause, attempts };
        self.tasks.push(Item::PutBack(row, queue.iter().filter_map(OutstandingEvent::retried_row).collect()));
        cx.telemetry.notify(Notice::PutBack { position, reason, detail });
    }
}

/// Removes the aggregate's failed head and, under [`Scope::Key`], the events behind it.
fn take_failed(
    scheduler: &mut Scheduler,
    id: AggregateId,
    scope: Scope,
) -> (Option<AggregateKey>, VecDeque<OutstandingEvent>) {
    match scope {
        Scope::Key => scheduler.take_queue(id),
        Scope::Event => {
            let (aggregate, head) = scheduler.take_head(id);
            (aggregate, [head].into())
        }
    }
}

fn cause_of(failure: &DeliveryFailure) -> RowCause {
    match failure.reason {
        Reason::Follower => RowCause::Follower,
        _ if failure.is_route => RowCause::Route,
        _ => RowCause::Message,
    }
}

fn scope_of(event: &OutstandingEvent, reason: Reason, settings: &Settings) -> Scope {
    let is_independent = match reason {
        Reason::Scheduled => true,
        // A replayed copy must not block the live events of its aggregate.
        _ if event.replay.is_some() && !event.is_redirected => true,
        Reason::Unrouted => settings.unrouted == Unrouted::Event,
        _ => settings.scope == QuarantineScope::Event,
    };
    if is_independent { Scope::Event } else { Scope::Key }
}
