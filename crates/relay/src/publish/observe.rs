//! Tells observers what happens to an event: outcomes for `tail`, traces, and the failures for the status page.

use std::time::Duration;

use super::Scheduler;
use super::event::{AckTarget, OutstandingEvent};
use crate::context::{Context, EventSummary, Outcome, OutcomeKind, StuckEvent, TracedEvent};
use crate::marking::SentRow;
use crate::message::{AGGREGATE_ID, AGGREGATE_TYPE, AggregateKey, HeaderValue, Reason, TRACEPARENT};

/// Bounds the memory of a queued span. The W3C recommends propagating at least this much of a trace state.
const TRACE_TEXT_MAX: usize = 512;

impl Scheduler {
    /// Whether any message of an event has reached a queue.
    pub(crate) fn has_routed(&self) -> bool {
        self.confirms > 0
    }

    /// For each event here that holds the slot back, the id of its outbox row, if that is known.
    pub(crate) fn unacknowledged_ids(&self) -> impl Iterator<Item = Option<&str>> {
        let events = self.windows.events().chain(self.aggregates.queued()).map(|(_, event)| event);
        events.filter(|event| matches!(event.target, AckTarget::Slot(_))).map(OutstandingEvent::row_id)
    }
}

impl OutstandingEvent {
    /// The id of the event's outbox row, if that is known.
    fn row_id(&self) -> Option<&str> {
        let [message_id, outbox_id] = self.identity(None).ids;
        outbox_id.or(message_id)
    }

    /// Records an outcome for the observers that have asked for it.
    pub(crate) fn record(&self, cx: &mut Context, key: Option<&AggregateKey>, kind: OutcomeKind) {
        let is_final = match kind {
            OutcomeKind::Delivered | OutcomeKind::Unrouted => self.is_last_message(),
            OutcomeKind::Quarantined(_) => true,
            OutcomeKind::Retried(_) | OutcomeKind::Held(_) => false,
        };
        if is_final {
            cx.telemetry.stuck.remove(self.position);
            if let Some(traced) = &mut cx.telemetry.traced {
                traced.extend(self.traced(key, kind));
            }
            if let (OutcomeKind::Delivered | OutcomeKind::Unrouted, Some(key)) = (kind, &self.row_key) {
                cx.sent_rows.push(SentRow { position: self.position, key: key.clone() });
            }
        }
        if cx.telemetry.wants_outcomes {
            let EventSummary { position, message_id, aggregate, event_type, committed_us, .. } =
                self.summary(key);
            let outcome = Outcome { position, message_id, aggregate, event_type, committed_us, fate: kind };
            cx.telemetry.outcomes.push(outcome);
        }
    }

    /// Records that the event has failed and remains outstanding.
    pub(super) fn record_stuck(
        &self,
        cx: &mut Context,
        now: Duration,
        key: Option<&AggregateKey>,
        reason: Reason,
        retry_at: Option<Duration>,
    ) {
        let is_in_table = self.retried_row().is_some();
        let is_message_at_fault = self.failure.as_ref().is_some_and(|failure| !failure.is_route);
        let describe =
            || StuckEvent { event: self.summary(key), reason, retry_at, is_message_at_fault, is_in_table };
        if !self.is_canary() {
            cx.telemetry.stuck.record(now, self.position, self.message(), describe);
        }
    }

    fn traced(&self, key: Option<&AggregateKey>, outcome: OutcomeKind) -> Option<TracedEvent> {
        // Presets add a prefix to these names, as in `cloudEvents_traceparent`.
        let header = |wanted: &str| {
            let text =
                self.header(|name| name == wanted).or_else(|| self.header(|name| name.ends_with(wanted)));
            text.filter(|text| text.len() <= TRACE_TEXT_MAX)
        };
        let kept = self.message().and_then(|message| message.kept_traceparent());
        let traceparent = kept.or_else(|| header(TRACEPARENT))?;
        let flags = u8::from_str_radix(traceparent.trim().split('-').nth(3)?, 16).ok()?;
        (flags & 1 == 1).then(|| TracedEvent {
            event: self.summary(key),
            traceparent: traceparent.into(),
            tracestate: header("tracestate").map(Box::from),
            outcome,
            read_from: match self.target {
                AckTarget::Slot(_) | AckTarget::Canary => "outbox",
                AckTarget::QuarantineRow(_) => "quarantine",
                AckTarget::WaitingRow(Some(_)) => "spilled",
                AckTarget::WaitingRow(None) => "scheduled",
            },
        })
    }

    pub(super) fn summary(&self, key: Option<&AggregateKey>) -> EventSummary {
        let (message_id, event_type, exchange, routing_key) = match &self.content {
            Ok(message) => (
                Some(message.message_id().into()),
                Some(message.event_type().into()),
                Some(message.exchange.clone()),
                Some(message.routing_key().into()),
            ),
            Err(stored) => (
                stored.message_id.clone(),
                stored.event_type.clone(),
                stored.exchange.clone(),
                stored.routing_key.clone(),
            ),
        };
        // A retried row has only a hash of its aggregate, but the headers usually name it.
        let header = |wanted: &str| self.header(|name| name == wanted);
        let from_headers = || Some(AggregateKey::new(header(AGGREGATE_TYPE)?, header(AGGREGATE_ID)?));
        let aggregate = key.cloned().or_else(from_headers);
        let Self { position, committed_us, failures, .. } = *self;
        EventSummary {
            position,
            message_id,
            aggregate,
            event_type,
            exchange,
            routing_key,
            committed_us,
            failures,
        }
    }

    /// The first text header whose name `is_wanted` accepts.
    fn header(&self, is_wanted: impl Fn(&str) -> bool) -> Option<&str> {
        let text = |header| match header {
            (name, HeaderValue::Text(text)) if is_wanted(name) => Some(text),
            _ => None,
        };
        match &self.content {
            Ok(message) => message.headers().find_map(text),
            Err(stored) => {
                stored.headers.iter().map(|(name, value)| (&**name, value.borrowed())).find_map(text)
            }
        }
    }
}
