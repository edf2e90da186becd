//! The health that anybody on the network may see. Aggregate ids and message ids can be personal data.
//!
//! Texts that can quote a row, such as errors, are left out too. Each struct is built field by field, so that a new field
//! needs a decision here.

use std::sync::Arc;

use parking_lot::Mutex;
use postrider_lookup::watch::{Inbox, Reading, Watched};
use postrider_postgres::marking::Unmarked;
use tokio::sync::watch;

use super::{DeliveryState, Health, HealthState, LimitingAggregate, NotReady, Paused, Peers, Undelivered};

/// Tells an operator why names are missing.
pub const NAMES_HIDDEN: &str =
    "the relay names no aggregate and no id, because it listens beyond loopback without http.token_file";

/// Takes the place of a text that cannot be omitted.
fn hidden() -> String {
    "(hidden)".to_owned()
}

impl HealthState {
    /// A copy of the current state that names no aggregate and no id. It has no stream of events.
    pub(crate) fn anonymous(&self) -> Self {
        let health = self.read().clone();
        Self {
            events: Arc::default(),
            health: watch::Sender::new(anonymous_health(health)),
            peers: Mutex::new(anonymous_peers(self.peers())),
            source: Mutex::new(self.source()),
            limiting_aggregate: Mutex::new(self.limiting_aggregate().map(anonymous_aggregate)),
            paused: Mutex::new(self.paused().map(anonymous_pause)),
            stuck: Mutex::new(self.stuck().into_iter().map(anonymous_event).collect()),
            unacknowledged: Mutex::new(None),
            waiting: Mutex::new(self.waiting()),
            published: Mutex::new(self.published.lock().clone()),
            history: Mutex::new(self.history.lock().clone()),
            started: self.started,
            last_heartbeat: Mutex::new(*self.last_heartbeat.lock()),
            readiness_changed: Mutex::new(*self.readiness_changed.lock()),
        }
    }
}

fn anonymous_health(Health { ready, detail, relay, slot }: Health) -> Health {
    let detail = match ready {
        // These states concern the relay as a whole.
        Ok(()) | Err(NotReady::Starting | NotReady::Standby | NotReady::Broker | NotReady::Blocked) => detail,
        Err(_) => "the relay's log has the details".to_owned(),
    };
    Health { ready, detail, relay, slot }
}

fn anonymous_peers(
    Peers { postgres, rabbitmq, quarantine, quarantine_examples, unmarked, consumers, is_pruning_stopped }: Peers,
) -> Peers {
    let quarantine_examples = quarantine_examples.into_iter().map(anonymous_event).collect();
    let unmarked = unmarked.map(|Unmarked { rows, error }| Unmarked { rows, error: error.map(|_| hidden()) });
    let consumers = consumers.map(|Reading { read_at, list }| Reading {
        read_at,
        list: list.into_iter().map(anonymous_consumer).collect(),
    });
    Peers { postgres, rabbitmq, quarantine, quarantine_examples, unmarked, consumers, is_pruning_stopped }
}

fn anonymous_consumer(
    Watched { name, inbox, queue, holds_pruning, hold, problems, next }: Watched,
) -> Watched {
    let inbox = match inbox {
        Inbox::Unreadable { .. } => Inbox::Unreadable { error: hidden() },
        known @ (Inbox::None | Inbox::Readable(_)) => known,
    };
    Watched { name, inbox, queue, holds_pruning, hold, problems, next }
}

fn anonymous_aggregate(aggregate: LimitingAggregate) -> LimitingAggregate {
    let LimitingAggregate { aggregate_type, aggregate_id: _, queued_events } = aggregate;
    LimitingAggregate { aggregate_type, aggregate_id: hidden(), queued_events }
}

fn anonymous_pause(paused: Paused) -> Paused {
    let Paused { aggregate, exchange, routing_key, reason, events, queues, has_management } = paused;
    // The routing key for the default exchange is the name of a queue.
    let routing_key = routing_key.filter(|_| exchange.as_deref() == Some(""));
    Paused {
        aggregate: aggregate.map(|_| hidden()),
        exchange,
        routing_key,
        reason,
        events,
        queues,
        has_management,
    }
}

fn anonymous_event(event: Undelivered) -> Undelivered {
    // A template or the row can put an id into the routing key, so only one that consists of the event's types is shown.
    let aggregate_type =
        event.aggregate.as_deref().and_then(|name| name.split('/').next()).unwrap_or_default();
    let types = [aggregate_type, event.event_type.as_deref().unwrap_or_default()];
    let route =
        event.route.filter(|(_, key)| key.is_empty() || types.contains(&&**key) || *key == types.join("."));
    Undelivered {
        aggregate: None,
        message_id: None,
        event_type: event.event_type,
        route,
        reason: event.reason,
        is_refused: event.is_refused,
        attempts: event.attempts,
        state: match event.state {
            stuck @ DeliveryState::Stuck { .. } => stuck,
            DeliveryState::Quarantined { .. } => DeliveryState::Quarantined { detail: hidden() },
        },
        queues: event.queues,
    }
}
