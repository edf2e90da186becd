//! Log messages for the notices of the state machine. They never include a payload.
//!
//! A message states the problem in a sentence or two. The runbook has the alternatives for fixing it.
//!
//! Rows can contain any text, and the broker quotes it in its errors. Such text is either passed as a field, which
//! the logger quotes, or escaped here, so that it cannot forge a log line.

use postrider_rabbitmq::OutageKind;
use postrider_relay::{HoldCause, Notice, Reason};
use postrider_terminal::table::escape;
use tracing::{info, warn};

/// What an operator can do about a route without a queue.
fn unrouted_hint(exchange: &str, routing_key: &str) -> &'static str {
    match (exchange, routing_key) {
        ("", "") => "they have neither an exchange nor a routing key, so check the configuration",
        ("", _) => "declare the queue and run `postrider quarantine retry --reason unrouted`",
        _ => {
            "bind one, or add the key to rabbitmq.optional_keys if it needs none, and run \
             `postrider quarantine retry --reason unrouted`"
        }
    }
}

/// Writes one notice to the log.
pub(crate) fn log_notice(notice: &Notice) {
    match notice {
        Notice::Quarantined { position, reason, detail, followers } => {
            warn!(%position, %reason, followers, "event quarantined: {}", escape(detail));
        }
        Notice::Held { position, reason, detail, cause } => {
            let why = pause_cause(*cause);
            warn!(%position, %reason, "event held, its aggregate waits because quarantining is paused ({why}): {}", escape(detail));
        }
        Notice::Resumed => info!("hold ended: an event was delivered"),
        Notice::Released { position } => info!(%position, "held event delivered"),
        Notice::PutBack { position, reason, detail } => {
            warn!(%position, %reason, "event from the quarantine failed and is parked again: {}", escape(detail));
        }
        Notice::DroppedRoute { exchange, routing_key } => {
            let (exchange, routing_key) = (&**exchange, &**routing_key);
            info!(exchange, routing_key, "no queue is bound for this route, so its events are dropped");
        }
        Notice::BadRoute { exchange, routing_key, reason, settled } => {
            log_failing_route(exchange, routing_key, *reason, *settled);
        }
        Notice::Erased { position, message_id, event_type } => {
            let (message_id, event_type) = (message_id.as_deref(), event_type.as_deref());
            warn!(%position, message_id, event_type, "event dropped because an operator has erased it");
        }
        Notice::Followed { id, verb, rows } => {
            info!(request = id, rows, "request from postrider.command executed: {verb}");
        }
        Notice::Pruned { rows, requests } => info!(
            events = rows,
            requests, "deleted finished quarantine rows and requests older than quarantine.retention_days"
        ),
        Notice::BadCommand { position, why } => {
            warn!(%position, "ignored a row of postrider.command: {}", escape(why));
        }
        Notice::ColumnsLost { columns } => {
            let columns = columns.join(", ");
            warn!(
                columns,
                "the outbox table no longer has these columns, so events that need them are quarantined; see the runbook"
            );
        }
        Notice::OtherTable { table } => warn!(
            table,
            "the rows of this table are not sent, because outbox.table does not name it; see the runbook"
        ),
        Notice::UnlistedType { event_type } => warn!(
            event_type = &**event_type,
            "message.type_names has no entry for this event type, so consumers may ignore its messages"
        ),
        Notice::HeaderDropped { name } => {
            warn!(name, "header left out of messages: the name is reserved for Postrider");
        }
        Notice::UnknownMessage { letter } => {
            warn!(
                letter,
                "the stream has messages of a type that this version does not know; they are skipped"
            );
        }
    }
}

/// `quarantines` is true once the events of the route go to quarantine instead of being retried.
fn log_failing_route(exchange: &str, routing_key: &str, reason: Reason, quarantines: bool) {
    let message = match (reason, quarantines) {
        (Reason::Unrouted, false) => "no queue is bound for this route; its events wait and are tried again",
        (Reason::Unrouted, true) => &format!(
            "unroutable: events of this route go to quarantine because no queue is bound; {}",
            unrouted_hint(exchange, routing_key)
        ),
        (Reason::ChannelClosed, _) => &format!(
            "the exchange of this route is missing, or the user may not publish to it; its events {}",
            if quarantines { "go to quarantine until that is fixed" } else { "wait and are tried again" }
        ),
        (Reason::Nacked, _) => {
            "RabbitMQ refuses events of this route, probably because a queue is full; they wait and are tried again"
        }
        (_, false) => "the broker does not confirm events of this route; they wait and are tried again",
        (_, true) => "unconfirmed: events of this route go to quarantine until the broker confirms one again",
    };
    warn!(exchange, routing_key, "{message}");
}

/// Advice to append to the broker's error for outages that do not end by themselves.
pub(crate) fn outage_hint(outage: OutageKind) -> &'static str {
    match outage {
        OutageKind::Login => {
            "; the user or the password is wrong, or the user may not connect from here; see the runbook"
        }
        OutageKind::Vhost | OutageKind::Exchange => "; `postrider doctor` looks for the cause",
        OutageKind::Unreachable
        | OutageKind::Tls
        | OutageKind::Silent
        | OutageKind::Closed
        | OutageKind::Broken => "",
    }
}

/// Explains why quarantining is paused.
pub(crate) fn pause_cause(cause: HoldCause) -> &'static str {
    match cause {
        HoldCause::Burst => "quarantine.burst_events events in a row were undeliverable",
        HoldCause::Halt => "quarantine.scope is halt",
    }
}
