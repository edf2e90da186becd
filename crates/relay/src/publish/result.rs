//! Applies a publish result: each event is completed, queued for a retry, or marked as undeliverable.

use std::time::Duration;

use super::Scheduler;
use super::aggregates::{AggregateId, Next};
use super::close_code::CloseCause;
use super::event::{OutstandingEvent, Pace, RetriedRow};
use super::protocol::{PublishResult, Verdict, WindowEnd};
use crate::context::{Context, Delivered, Notice, Now, OutcomeKind, Record, Unrouted};
use crate::message::{Message, Reason};

/// Nacks are logged only after this many for one event, or once events have waited for their route this long, because
/// a queue nacks briefly while it elects a leader.
const NACKS_BEFORE_NOTICE: u32 = 3;
const PACING_BEFORE_NOTICE: Duration = Duration::from_secs(1);

/// How often a message must cause an internal error on its own, after the broker has confirmed others, before
/// it is quarantined. Each attempt interrupts all publishing, so this is lower than `retry.attempts`.
const INTERNAL_ERROR_ATTEMPTS: u32 = 5;

impl Scheduler {
    /// Applies `result` and returns the quarantine rows that it delivered.
    pub(crate) fn on_result(
        &mut self,
        cx: &mut Context,
        now: Now,
        result: &PublishResult,
    ) -> Vec<RetriedRow> {
        let Some(mut window) = self.windows.remove(result.window) else {
            cx.telemetry.counters.dead_answers += 1;
            return Vec::new();
        };
        if window.items.is_empty() {
            cx.telemetry.counters.dead_answers += 1;
        } else {
            assert_eq!(window.items.len(), result.verdicts.len(), "a result has one verdict per message");
        }
        let was_alone = match result.end {
            WindowEnd::ConnectionClosed { .. } => window.reserves_connection(),
            _ => window.is_alone_on_channel(),
        };
        if result.verdicts.iter().all(|verdict| *verdict == Verdict::Confirmed) {
            self.lanes.on_confirmed(now.mono, window.weight, result.took);
        }
        let mut delivery = Vec::with_capacity(result.verdicts.len());
        let first_outcome = cx.telemetry.outcomes.len();
        let mut handler =
            Handler { scheduler: self, cx, now: now.mono, end: &result.end, was_alone, rows: Vec::new() };
        // Newest first, so that requeued events end up at the front of their queues in order.
        for (item, &verdict) in window.items.iter_mut().zip(&result.verdicts).rev() {
            let Some((id, event)) = item.take() else { continue };
            match verdict {
                Verdict::Unanswered if result.end == WindowEnd::Stalled => {
                    handler.on_stall(published(&event));
                    handler.record_stuck(id, &event, Reason::Unconfirmed, None);
                    *item = Some((id, event));
                }
                Verdict::Confirmed => {
                    if !event.is_canary() && event.is_last_message() {
                        delivery.push(now.since(event.committed_us));
                    }
                    handler.on_confirm(id, event);
                }
                _ if event.is_canary() => {
                    handler.end_probes(published(&event));
                    handler.finish_message(id, event);
                }
                _ => handler.on_failure(id, event, verdict),
            }
        }
        let rows = handler.rows;
        cx.telemetry.outcomes[first_outcome..].reverse();
        if !delivery.is_empty() {
            cx.telemetry.counters.published += delivery.len() as u64;
            cx.telemetry.records.push_back(Record::Delivered(Delivered { publish: result.took, delivery }));
        }
        if result.end == WindowEnd::Stalled {
            self.windows.detach(result.window, window);
        }
        rows
    }
}

/// Handles the events of one result.
struct Handler<'a> {
    scheduler: &'a mut Scheduler,
    cx: &'a mut Context,
    now: Duration,
    end: &'a WindowEnd,
    /// The event was the only one on the channel or connection, so it is the cause if that was closed.
    was_alone: bool,
    /// The quarantine rows delivered so far.
    rows: Vec<RetriedRow>,
}

impl Handler<'_> {
    fn on_confirm(&mut self, id: AggregateId, event: OutstandingEvent) {
        self.scheduler.confirms += u64::from(!event.is_canary());
        if event.is_erased {
            self.scheduler.erased_confirms.push(event.position);
        }
        let Scheduler { aggregates, routes, pacing, exchanges, hold, .. } = self.scheduler;
        aggregates.resume_all(routes.confirmed(published(&event)));
        aggregates.resume_all(exchanges.verified(published(&event)));
        aggregates.admit(pacing.on_confirm(published(&event), self.now, &self.cx.settings.backoff));
        if event.pace != Pace::Exempt && pacing.is_paced(published(&event)) {
            aggregates.pace_next(id);
        }
        if !event.is_canary() && hold.record_success() {
            self.cx.telemetry.notify(Notice::Resumed);
            aggregates.resume_paused();
            // The fix may cover other routes too, so probe them before quarantining anything else.
            routes.on_hold_ended(self.now);
        }
        if event.held {
            self.cx.telemetry.notify(Notice::Released { position: event.position });
        }
        if event.is_last_message() {
            event.record(self.cx, aggregates.key(id), OutcomeKind::Delivered);
        }
        self.finish_message(id, event);
    }

    /// Completes the event, or queues its next message.
    fn finish_message(&mut self, id: AggregateId, mut event: OutstandingEvent) {
        self.cx.buffer.last_progress = self.now;
        self.cx.telemetry.stuck.remove(event.position);
        self.scheduler.hold.events -= usize::from(event.held);
        if event.is_last_message() {
            self.rows.extend(event.retried_row());
            // The event was published, so an erasure has come too late to drop it.
            event.is_erased = false;
            event.complete(self.cx);
            self.scheduler.aggregates.finish_in_flight(id);
        } else {
            self.scheduler.aggregates.requeue(id, event.into_next_message(), Next::Ready);
        }
    }

    fn on_stall(&mut self, message: &Message) {
        self.scheduler.routes.stalled(message, self.now);
        // The broker would have closed the channel by now if the exchange were missing.
        self.exchange_exists(message);
    }

    fn on_failure(&mut self, id: AggregateId, mut event: OutstandingEvent, verdict: Verdict) {
        let next = match (verdict, self.end) {
            (Verdict::Nacked, _) => return self.on_nack(id, event),
            (Verdict::Returned { .. }, _) if event.replay.is_some() || self.drops_unrouted(&event) => {
                return self.drop_unrouted(id, event);
            }
            (Verdict::Returned { code }, _) => {
                let cause = format!("returned with {code}: no queue is bound for its route");
                return self.on_route_failure(id, event, Reason::Unrouted, &cause);
            }
            (_, WindowEnd::Complete | WindowEnd::Stalled | WindowEnd::Overdue) => {
                return self.on_route_failure(id, event, Reason::Unconfirmed, "not confirmed in time");
            }
            (_, WindowEnd::Disconnected) => Next::Ready,
            (_, WindowEnd::ChannelClosed { code, text })
                if self.was_alone && CloseCause::of(*code) == CloseCause::Route =>
            {
                event.send_alone = true;
                let cause = format!("RabbitMQ closed the channel: {code} {text}");
                return self.on_route_failure(id, event, Reason::ChannelClosed, &cause);
            }
            (_, WindowEnd::ChannelClosed { code, text }) => {
                self.count_retry(id, &event, Reason::ChannelClosed);
                if self.was_alone {
                    event.send_alone = true;
                    event.count_attempt();
                    event.fail(Reason::ChannelClosed, format!("RabbitMQ closed the channel: {code} {text}"));
                }
                Next::Alone
            }
            (_, WindowEnd::ConnectionClosed { code, text }) => {
                self.count_retry(id, &event, Reason::ConnectionClosed);
                let next = self.on_connection_closed(&mut event, *code, text);
                if let Next::RetryAt(at) = next {
                    self.record_stuck(id, &event, Reason::ConnectionClosed, Some(at));
                }
                next
            }
        };
        self.end_probes(published(&event));
        self.scheduler.aggregates.requeue(id, event, next);
    }

    /// Isolates a message that may have closed the connection, and fails it once that is certain enough.
    fn on_connection_closed(&mut self, event: &mut OutstandingEvent, code: u16, text: &str) -> Next {
        if event.connections_closed == 0 {
            event.confirms_at_first_close = self.scheduler.confirms;
        }
        event.connections_closed = event.connections_closed.saturating_add(1);
        event.send_alone |= event.needs_own_connection();
        if !self.was_alone {
            return if event.send_alone { Next::Alone } else { Next::Ready };
        }
        let may_be_broker = CloseCause::of(code) != CloseCause::Message;
        self.scheduler.broker_is_suspect = may_be_broker;
        if may_be_broker && event.confirms_at_first_close == self.scheduler.confirms {
            event.failures = event.failures.saturating_add(1);
            return Next::RetryAt(self.now + self.cx.backoff(event.failures));
        }
        event.count_attempt();
        if may_be_broker && event.attempts < INTERNAL_ERROR_ATTEMPTS {
            return Next::RetryAt(self.now + self.cx.backoff(event.attempts));
        }
        event.fail(Reason::ConnectionClosed, format!("RabbitMQ closed the connection: {code} {text}"));
        Next::Alone
    }

    fn drops_unrouted(&self, event: &OutstandingEvent) -> bool {
        self.cx.settings.unrouted_for(published(event)) == Unrouted::Drop
    }

    /// Counts and completes a returned message for which no queue is expected. Its route is not marked as failing. A replay,
    /// for example, may select events that its exchange does not route, which says nothing about the live events.
    fn drop_unrouted(&mut self, id: AggregateId, event: OutstandingEvent) {
        self.stop_pacing(published(&event));
        self.exchange_exists(published(&event));
        let Some(replay) = event.replay else {
            self.notify_dropped(published(&event));
            // The broker has answered, so an earlier failure of the route has ended.
            self.scheduler.aggregates.resume_all(self.scheduler.routes.confirmed(published(&event)));
            return self.accept_unrouted(id, event);
        };
        self.scheduler.routes.cancel_probe(published(&event));
        let needs_queue = event.is_redirected || !self.cx.settings.is_optional(published(&event));
        if event.messages_delivered == 0 && needs_queue {
            self.cx.replays.count_unrouted(replay);
        }
        self.finish_message(id, event);
    }

    fn accept_unrouted(&mut self, id: AggregateId, event: OutstandingEvent) {
        self.cx.telemetry.counters.unrouted += 1;
        event.record(self.cx, self.scheduler.aggregates.key(id), OutcomeKind::Unrouted);
        self.finish_message(id, event);
    }

    /// A nack is back-pressure, such as a full queue, so the event is retried without limit.
    fn on_nack(&mut self, id: AggregateId, mut event: OutstandingEvent) {
        self.count_retry(id, &event, Reason::Nacked);
        event.failures = event.failures.saturating_add(1);
        event.pace = Pace::Paced;
        let message = published(&event);
        let paced_for = self.scheduler.pacing.on_nack(message, self.now, &self.cx.settings.backoff);
        if event.failures == NACKS_BEFORE_NOTICE || paced_for >= PACING_BEFORE_NOTICE {
            self.notify_route(message, Reason::Nacked, false);
        }
        self.scheduler.routes.cancel_probe(message);
        self.exchange_exists(message);
        let retry_at = self.now + self.cx.backoff(event.failures);
        self.record_stuck(id, &event, Reason::Nacked, Some(retry_at));
        self.scheduler.aggregates.requeue(id, event, Next::RetryAt(retry_at));
    }

    /// Handles a returned, unconfirmed or refused message. It uses one attempt and marks the route as failing.
    fn on_route_failure(
        &mut self,
        id: AggregateId,
        mut event: OutstandingEvent,
        reason: Reason,
        cause: &str,
    ) {
        self.count_retry(id, &event, reason);
        event.count_attempt();
        let (message, routes, settings) = (published(&event), &mut self.scheduler.routes, &self.cx.settings);
        let (give_up, delay) = if routes.is_stale_probe(message) {
            (false, Duration::ZERO)
        } else if event.attempts >= settings.attempts || routes.is_given_up(message, reason) {
            (true, settings.backoff.max)
        } else {
            (false, self.cx.backoff(event.attempts))
        };
        let due = self.now + delay;
        let update = routes.failed(message, reason, due, give_up);
        self.scheduler.aggregates.resume_all(update.woken);
        self.stop_pacing(message);
        // The route is not given up for an event that fails at once, so live events on it keep their attempts.
        let is_refused = event.fails_at_once(reason, self.cx.settings.unrouted);
        if is_refused {
            self.scheduler.aggregates.resume_all(self.scheduler.routes.take_waiters(message));
        }
        if reason == Reason::ChannelClosed {
            self.end_probes(message);
        } else {
            self.exchange_exists(message);
        }
        if update.changed {
            self.notify_route(message, reason, give_up || (is_refused && event.is_backfill));
        }
        if give_up && reason == Reason::Unrouted && self.cx.settings.unrouted.discards() {
            return self.accept_unrouted(id, event);
        }
        if give_up || is_refused {
            let detail = format!("{cause}: {}", message.describe_route());
            event.fail_with_route(reason, detail);
        }
        self.record_stuck(id, &event, reason, Some(due));
        let next = if update.tracked { Next::WaitForRoute } else { Next::RetryAt(due) };
        self.scheduler.aggregates.requeue(id, event, next);
    }

    /// Called when a route fails for another reason than a full queue.
    fn stop_pacing(&mut self, message: &Message) {
        self.scheduler.aggregates.resume_all(self.scheduler.pacing.remove(message));
    }

    fn exchange_exists(&mut self, message: &Message) {
        self.scheduler.aggregates.resume_all(self.scheduler.exchanges.verified(message));
    }

    /// Ends the probes of a message whose channel or connection was closed.
    fn end_probes(&mut self, message: &Message) {
        if matches!(self.end, WindowEnd::ChannelClosed { .. }) {
            self.scheduler.aggregates.resume_all(self.scheduler.exchanges.invalidate(message));
        }
        self.scheduler.cancel_probes(message);
    }

    fn count_retry(&mut self, id: AggregateId, event: &OutstandingEvent, reason: Reason) {
        event.record(self.cx, self.scheduler.aggregates.key(id), OutcomeKind::Retried(reason));
        *self.cx.telemetry.counters.retried.entry(reason).or_default() += 1;
    }

    fn record_stuck(
        &mut self,
        id: AggregateId,
        event: &OutstandingEvent,
        reason: Reason,
        retry_at: Option<Duration>,
    ) {
        event.record_stuck(self.cx, self.now, self.scheduler.aggregates.key(id), reason, retry_at);
    }

    fn notify_dropped(&mut self, message: &Message) {
        let (exchange, routing_key) = (message.exchange.clone(), Box::from(message.routing_key()));
        let key = format!("dropped {exchange} {routing_key}");
        self.cx.telemetry.notify_once(&key, Notice::DroppedRoute { exchange, routing_key });
    }

    fn notify_route(&mut self, message: &Message, reason: Reason, settled: bool) {
        let (exchange, routing_key) = (message.exchange.clone(), Box::from(message.routing_key()));
        let key = format!("route {reason} {settled} {exchange} {routing_key}");
        self.cx.telemetry.notify_once(&key, Notice::BadRoute { exchange, routing_key, reason, settled });
    }
}

fn published(event: &OutstandingEvent) -> &Message {
    event.message().expect("a published event has a message")
}
