//! Decides which events are quarantined: those that failed permanently, and the later events of their aggregates.
//!
//! An event stays outstanding, and holds the slot back, until its quarantine row is committed.

use std::time::Duration;

use super::Quarantine;
use super::job::{FailedRetry, Job, Scope};
use super::job_queue::{EventToQuarantine, Item};
use crate::context::{Context, Notice, OutcomeKind, QuarantineScope, Settings, Unrouted};
use crate::message::{AggregateHash, AggregateKey, Reason};
use crate::publish::{AckTarget, AggregateId, DeliveryFailure, OutstandingEvent, Scheduler};

impl Quarantine {
    /// Checks an event that was just read from the stream. Takes it if it already has a row or its aggregate
    /// is parked. Otherwise returns it to be published.
    pub(crate) fn intercept(
        &mut self,
        cx: &mut Context,
        aggregate: Option<&AggregateKey>,
        event: OutstandingEvent,
    ) -> Option<OutstandingEvent> {
        if self.index.was_stored(event.position) {
            cx.telemetry.counters.stored_before += 1;
            event.complete(cx);
        } else if self.index.blocks(aggregate, event.position) {
            self.store_follower(cx, aggregate, event);
        } else {
            return Some(event);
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
        while let Some((id, head)) = scheduler.next_undeliverable() {
            let failure = head.failure.as_deref().cloned().expect("an undeliverable event has a failure");
            match head.target {
                AckTarget::Slot(_) => {
                    if !scheduler.try_hold(cx, now, id, &failure) {
                        self.quarantine(cx, scheduler, id, failure);
                    }
                }
                AckTarget::QuarantineRow(_) => self.park_again(cx, scheduler, id, failure),
                AckTarget::Canary => scheduler.take_head(id).1.complete(cx),
            }
        }
    }

    /// Quarantines the aggregate's first event and, under [`Scope::Key`], all events queued behind it.
    fn quarantine(
        &mut self,
        cx: &mut Context,
        scheduler: &mut Scheduler,
        id: AggregateId,
        failure: DeliveryFailure,
    ) {
        let scope = scope_of(failure.reason, &cx.settings);
        let (aggregate, mut queue) = match scope {
            Scope::Key => scheduler.take_queue(id),
            Scope::Event => {
                let (aggregate, head) = scheduler.take_head(id);
                (aggregate, [head].into())
            }
        };
        let head = queue.pop_front().expect("a failed aggregate has a head");
        let (position, followers) = (head.position, queue.len());
        if let (Scope::Key, Some(aggregate)) = (scope, &aggregate) {
            self.index.park(AggregateHash::of(aggregate), position);
        }
        self.store(aggregate.as_ref(), head, scope, failure.clone());
        for event in queue {
            self.store_follower(cx, aggregate.as_ref(), event);
        }
        let DeliveryFailure { reason, detail } = failure;
        cx.telemetry.notify(Notice::Quarantined { position, reason, detail, followers });
    }

    /// Stores an event of a parked aggregate. If it has a failure of its own, that one is logged and stored.
    fn store_follower(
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
            DeliveryFailure { reason: Reason::Follower, detail }
        };
        // A scheduled event is stored independently, so that retrying its aggregate does not send it early.
        let scope = if failure.reason == Reason::Scheduled { Scope::Event } else { Scope::Key };
        self.store(aggregate, event, scope, failure);
    }

    fn store(
        &mut self,
        aggregate: Option<&AggregateKey>,
        event: OutstandingEvent,
        scope: Scope,
        failure: DeliveryFailure,
    ) {
        let key = aggregate.filter(|_| scope == Scope::Key).map(AggregateHash::of);
        let aggregate = aggregate.cloned();
        self.jobs.push(Item::Row(Box::new(EventToQuarantine { event, aggregate, key, scope, failure })));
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
        let (position, attempts) = (head.position, head.attempts);
        let DeliveryFailure { reason, detail } = failure;
        head.record(cx, None, OutcomeKind::Quarantined(reason));
        let job = Job::PutBack(FailedRetry { position, reason, detail: detail.clone(), attempts });
        self.jobs.push(Item::PutBack(job, queue.iter().filter_map(OutstandingEvent::retried_row).collect()));
        cx.telemetry.notify(Notice::PutBack { position, reason, detail });
    }
}

fn scope_of(reason: Reason, settings: &Settings) -> Scope {
    let is_independent = match reason {
        Reason::Scheduled => true,
        Reason::Unrouted => settings.unrouted == Unrouted::Event,
        _ => settings.scope == QuarantineScope::Event,
    };
    if is_independent { Scope::Event } else { Scope::Key }
}
