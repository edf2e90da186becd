//! Chooses the events for the next window.

use std::time::Duration;

use super::Scheduler;
use super::aggregates::{AggregateId, Next, SendClass, Taken};
use super::event::{AckTarget, OutstandingEvent, Pace};
use super::exchanges::{ExchangeStatus, Exchanges};
use super::pacing::Pacing;
use super::protocol::{Broker, BrokerLimits, Window, WindowId};
use super::routes::{RouteStatus, Routes};
use crate::context::Context;
use crate::message::{Message, Reason};

/// A window is closed once it reaches this size, because the publisher copies it into a write buffer.
const WINDOW_BYTES: usize = 1 << 20;

/// Whether an event may join the window that is being built, and if not, why.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Decision {
    Send,
    SendAlone,
    /// The relay is draining and will not acknowledge this transaction, so sending would cause a duplicate.
    Withhold,
    RouteWaiting,
    RouteGivenUp(Reason),
    RoutePaced,
    ExchangeUnverified,
    ExchangeBeingVerified,
    HeadersTooLarge {
        frame_max: u32,
    },
    Unmappable,
    Dropped,
}

/// The inputs that are constant during one call of [`Scheduler::next_window`].
#[derive(Clone, Copy)]
struct Conditions {
    now: Duration,
    frame_max: u32,
    withhold_open: bool,
    is_holding: bool,
}

/// The inputs of a [`Decision`].
struct SendRules<'a> {
    cx: &'a Context,
    routes: &'a Routes,
    pacing: &'a Pacing,
    exchanges: &'a Exchanges,
    class: SendClass,
    conditions: Conditions,
}

impl SendRules<'_> {
    fn decide(&self, event: &OutstandingEvent) -> Decision {
        let Conditions { now, frame_max, withhold_open, is_holding } = self.conditions;
        if withhold_open && is_in_open_transaction(self.cx, event) {
            return Decision::Withhold;
        }
        let Some(message) = event.message().filter(|_| event.failure.is_none()) else {
            return Decision::Unmappable;
        };
        if event.is_dropped(self.cx) {
            return Decision::Dropped;
        }
        if event.header_bytes > frame_max as usize {
            return Decision::HeadersTooLarge { frame_max };
        }
        if event.send_alone && !self.class.is_alone() {
            return Decision::SendAlone;
        }
        // The route comes first, so that an event that has to wait never becomes the probe of its exchange.
        let unrouted = self.cx.settings.unrouted;
        match self.routes.status(message, now) {
            // A probe may never be confirmed, so it must not delay other events.
            Some(RouteStatus::Probe) if !self.class.is_alone() => Decision::SendAlone,
            None if event.pace == Pace::Paced && self.pacing.is_paced(message) => Decision::RoutePaced,
            None | Some(RouteStatus::Probe) => self.check_exchange(message),
            Some(status) => {
                let failure = self.routes.recent_failure(message, now);
                if let Some(reason) = failure.filter(|reason| event.fails_at_once(*reason, unrouted)) {
                    return Decision::RouteGivenUp(reason);
                }
                // A replayed event is only counted if it is returned, so it need not wait for a binding.
                if event.replay.is_some() && self.routes.is_unrouted(message) {
                    return self.check_exchange(message);
                }
                // A redirected replay, a backfill or a row from the table is parked even during a hold.
                let may_park =
                    !is_holding || event.is_redirected || event.is_backfill || event.retried_row().is_some();
                match status {
                    RouteStatus::GivenUp(Reason::Unrouted) if unrouted.discards() => {
                        self.check_exchange(message)
                    }
                    RouteStatus::GivenUp(reason) if may_park => Decision::RouteGivenUp(reason),
                    _ => Decision::RouteWaiting,
                }
            }
        }
    }

    fn check_exchange(&self, message: &Message) -> Decision {
        match self.exchanges.status(message) {
            ExchangeStatus::Probe if !self.class.is_alone() => Decision::SendAlone,
            ExchangeStatus::Verified | ExchangeStatus::Probe => Decision::Send,
            ExchangeStatus::Unverified => Decision::ExchangeUnverified,
            ExchangeStatus::ProbePending => Decision::ExchangeBeingVerified,
        }
    }
}

fn is_in_open_transaction(cx: &Context, event: &OutstandingEvent) -> bool {
    matches!(&event.target, AckTarget::Slot(ack) if cx.acks.is_open(ack))
}

impl Scheduler {
    /// Builds a window if a lane is free and an event is eligible. With `withhold_open`, events of the
    /// transaction that is still being read are not sent.
    pub(crate) fn next_window(
        &mut self,
        cx: &mut Context,
        now: Duration,
        withhold_open: bool,
    ) -> Option<Window> {
        self.paced_until = None;
        self.lanes.expire(now);
        let Broker::Ready(BrokerLimits { frame_max }) = self.broker else { return None };
        if self.windows.is_connection_reserved() {
            return None;
        }
        let is_holding = self.hold.cause().is_some();
        let conditions = Conditions { now, frame_max, withhold_open, is_holding };
        // A class that yields no window is empty afterwards, but its events may have moved to any other class.
        loop {
            let ready = self.aggregates.ready_len();
            let available_at = self.lanes.available_at(self.windows.load(), ready)?;
            if ready > 0 && now < available_at {
                self.paced_until = Some(available_at);
                return None;
            }
            if self.rate.allowance(now, 1) == 0 {
                return None;
            }
            let Some(class) = self.next_class(cx.settings.lanes) else {
                return self.next_successor(cx, conditions);
            };
            if let Some(window) = self.build(cx, class, conditions) {
                return Some(window);
            }
        }
    }

    /// The class whose turn it is, among those that have events and may send a window now.
    fn next_class(&self, lanes: usize) -> Option<SendClass> {
        use SendClass::{AloneOnChannel, AloneOnConnection, New, Retry};
        let classes = if self.retries_first {
            [AloneOnChannel, Retry, New, AloneOnConnection]
        } else {
            [New, AloneOnChannel, Retry, AloneOnConnection]
        };
        classes.into_iter().filter(|class| self.aggregates.has(*class)).find(|class| match class {
            New => self.may_send_new(),
            Retry | AloneOnChannel => {
                self.may_share_connection() && self.windows.retry_lanes() < (lanes / 2).max(1)
            }
            // Wait for the other lanes, so that a closed connection identifies this event. Detached windows were
            // written too long ago to be the cause.
            AloneOnConnection => self.windows.load().lanes == 0,
        })
    }

    fn may_share_connection(&self) -> bool {
        self.others_first || !self.aggregates.has(SendClass::AloneOnConnection)
    }

    fn may_send_new(&self) -> bool {
        self.may_share_connection() && !self.hold.blocks_new_events()
    }

    /// Continues an aggregate that is in flight and has at least a window of events queued.
    fn next_successor(&mut self, cx: &mut Context, conditions: Conditions) -> Option<Window> {
        let settings = &cx.settings;
        // With extra routes, an event returns to the queue after each of its messages.
        let is_enabled = settings.events_per_key > 1 && settings.mapping.further.is_empty();
        if !is_enabled || !self.may_send_new() || !self.lanes.has_spare(self.windows.load()) {
            return None;
        }
        let class = SendClass::New;
        let rules = SendRules {
            cx,
            routes: &self.routes,
            pacing: &self.pacing,
            exchanges: &self.exchanges,
            class,
            conditions,
        };
        let allowance = self.rate.allowance(conditions.now, settings.window_events);
        let (predecessor, items) = self.windows.open_ended().find_map(|(window, id)| {
            if self.aggregates.queue_len(id) < settings.window_events {
                return None;
            }
            let count = allowance.min(self.aggregates.successor_room(id, settings.events_per_key));
            let (mut items, mut bytes) = (Vec::with_capacity(count), 0);
            let may_send = |event: &OutstandingEvent| {
                let has_room = bytes < WINDOW_BYTES;
                bytes += event.bytes;
                has_room && rules.decide(event) == Decision::Send
            };
            self.aggregates.take_from(id, count, may_send, |id, event| items.push(Some((id, event))));
            (!items.is_empty()).then_some((window, items))
        })?;
        Some(self.send(cx, conditions.now, items, class, Some(predecessor)))
    }

    /// Builds a window from the aggregates of one class.
    fn build(&mut self, cx: &mut Context, class: SendClass, conditions: Conditions) -> Option<Window> {
        let allowance =
            self.rate.allowance(conditions.now, if class.is_alone() { 1 } else { cx.settings.window_events });
        let mut items = Vec::with_capacity(allowance.min(self.aggregates.ready_len()));
        let mut bytes = 0;
        while items.len() < allowance && bytes < WINDOW_BYTES {
            let per_aggregate = cx.settings.events_per_key.min(allowance - items.len());
            let rules = SendRules {
                cx,
                routes: &self.routes,
                pacing: &self.pacing,
                exchanges: &self.exchanges,
                class,
                conditions,
            };
            let mut is_head = true;
            let may_send =
                |event: &OutstandingEvent| match (std::mem::take(&mut is_head), rules.decide(event)) {
                    // While a paced route confirms, an aggregate's turn covers all its `events_per_key`.
                    (false, Decision::RoutePaced) => {
                        event.message().is_some_and(|message| rules.pacing.is_accepting(message))
                    }
                    (_, decision) => decision == Decision::Send,
                };
            let taken = self.aggregates.take(class, per_aggregate, may_send, |id, event| {
                bytes += event.bytes;
                items.push(Some((id, event)));
            });
            match taken {
                Taken::Events => {}
                Taken::Nothing => break,
                Taken::Blocked(id) => {
                    let decision = rules.decide(self.aggregates.head(id));
                    self.handle_blocked_head(cx, conditions.now, id, decision);
                }
            }
        }
        (!items.is_empty()).then(|| self.send(cx, conditions.now, items, class, None))
    }

    /// Records that `items` are in flight and returns their window.
    fn send(
        &mut self,
        cx: &mut Context,
        now: Duration,
        items: Vec<Option<(AggregateId, OutstandingEvent)>>,
        class: SendClass,
        predecessor: Option<WindowId>,
    ) -> Window {
        if class != SendClass::AloneOnConnection {
            self.others_first = false;
            self.retries_first = class == SendClass::New;
        }
        self.lanes.on_sent(now);
        self.rate.spend(items.len());
        if items.iter().flatten().any(|(_, event)| is_in_open_transaction(cx, event)) {
            cx.acks.set_open_partly_published();
        }
        let mut messages = Vec::with_capacity(items.len());
        messages.extend(items.iter().flatten().filter_map(|(_, event)| event.message().cloned()));
        let bytes: usize = items.iter().flatten().map(|(_, event)| event.bytes).sum();
        let weight = items.len().max(bytes.saturating_mul(cx.settings.window_events) / WINDOW_BYTES);
        Window { id: self.windows.insert(items, class, weight, predecessor), messages, predecessor }
    }

    /// Reschedules an aggregate whose head could not join the window.
    fn handle_blocked_head(&mut self, cx: &Context, now: Duration, id: AggregateId, decision: Decision) {
        let head = self.aggregates.head_mut(id);
        let message = head.message().expect("an unmappable head is never scheduled for sending");
        match decision {
            // The relay is about to exit, so the aggregate stays unscheduled.
            Decision::Withhold => {}
            Decision::Dropped => self.aggregates.withdraw(id),
            Decision::SendAlone => self.aggregates.resume(id, Next::Alone),
            Decision::RouteWaiting => {
                let waiters = self.exchanges.cancel_probe(message);
                self.aggregates.resume_all(waiters);
                self.wait_for_route(id);
            }
            Decision::RoutePaced => {
                let waiters = self.exchanges.cancel_probe(message);
                if !self.pacing.wait(message, id, now, &cx.settings.backoff) {
                    self.aggregates.admit([id]);
                }
                self.aggregates.resume_all(waiters);
            }
            Decision::ExchangeUnverified => {
                self.exchanges.start_probe(message);
                self.aggregates.resume(id, Next::Alone);
            }
            Decision::ExchangeBeingVerified => self.exchanges.wait(message, id),
            Decision::RouteGivenUp(reason) => {
                let route = message.describe_route();
                head.fail_with_route(
                    reason,
                    format!("not tried, because earlier events on its route failed: {route}"),
                );
                self.aggregates.resume(id, Next::Ready);
            }
            Decision::HeadersTooLarge { frame_max } => {
                if !head.fit_without_trace(frame_max) {
                    let size = head.header_bytes;
                    let detail =
                        format!("its headers take {size} bytes, the broker's frame_max is {frame_max}");
                    head.fail(Reason::HeaderTooLarge, detail);
                }
                self.aggregates.resume(id, Next::Ready);
            }
            Decision::Send | Decision::Unmappable => unreachable!("{decision:?} does not block a head"),
        }
    }
}
