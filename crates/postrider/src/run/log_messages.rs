//! Log messages for the notices of the state machine. They never include a payload.
//!
//! Rows can contain any text, and the broker quotes it in its errors. Such text is either passed as a field, which
//! the logger quotes, or escaped here, so that it cannot forge a log line.

use postrider_rabbitmq::OutageKind;
use postrider_relay::{HoldCause, Notice, Reason};
use tracing::{info, warn};

use crate::output::shell::quoted;
use crate::output::table::escape;

/// What an operator can do about a route without a queue.
fn unrouted_hint(exchange: &str, routing_key: &str) -> String {
    if exchange.is_empty() && routing_key.is_empty() {
        return "these events have neither an exchange nor a routing key: check the configuration and the rows"
            .to_owned();
    }
    if exchange.is_empty() {
        return format!(
            "the default exchange delivers to the queue that the routing key names: declare the queue \
             {routing_key:?} and run `postrider quarantine retry --reason unrouted`"
        );
    }
    let is_special = |character: char| r"\.+*?()|[]{}^$".contains(character);
    let literal = exchange.chars().flat_map(|c| is_special(c).then_some('\\').into_iter().chain([c]));
    let pattern = quoted(&format!("^{}$", literal.collect::<String>()));
    format!(
        "bind a queue and run `postrider quarantine retry --reason unrouted`; or set quarantine.unrouted: \
    key parks the later events of the aggregate behind it, event parks it alone, accept counts it as delivered; \
    or let the broker keep such messages: \
    rabbitmqctl set_policy unrouted {pattern} '{{\"alternate-exchange\":\"unrouted\"}}' --apply-to exchanges \
    (--vhost for another than /), with a queue bound to the fanout exchange \"unrouted\""
    )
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
        Notice::BadRoute { exchange, routing_key, reason, settled } => {
            log_failing_route(exchange, routing_key, *reason, *settled);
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
                "the outbox table no longer has these columns, and events that need them are quarantined; restore the \
                 columns, or set their new names in the [outbox] section of the configuration"
            );
        }
        Notice::OtherTable { table } => warn!(
            table,
            "the rows of this table are not sent: the publication covers it, but outbox.table does not name it; add it \
             there and send the skipped rows with `postrider replay`, or remove the table from the publication"
        ),
        Notice::UnlistedType { event_type } => warn!(
            event_type = &**event_type,
            "message.type_names has no entry for this event type, so consumers may ignore its messages; add \
             EVENT_TYPE=NAME, without the aggregate type"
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
            "unroutable: events of this route go to quarantine until a queue is bound: {}",
            unrouted_hint(exchange, routing_key)
        ),
        (Reason::ChannelClosed, _) => &format!(
            "the exchange of this route is missing, or the user may not publish to it; its events {}",
            if quarantines { "go to quarantine until that is fixed" } else { "wait and are tried again" }
        ),
        (Reason::Nacked, _) => {
            "RabbitMQ refuses events of this route (basic.nack): a queue behind it is full (max-length with \
             reject-publish) or cannot store them; they wait in order and are tried again until it takes them: \
             drain the queue, or raise its limit"
        }
        (_, false) => {
            "the broker does not confirm events of this route (for example, a quorum queue has no majority); \
             they wait and are tried again"
        }
        (_, true) => "unconfirmed: events of this route go to quarantine until the broker confirms one again",
    };
    warn!(exchange, routing_key, "{message}");
}

/// Advice to append to the broker's error for outages that do not end by themselves.
pub(crate) fn outage_hint(outage: OutageKind) -> &'static str {
    match outage {
        OutageKind::Login => {
            "; the user or the password is wrong: correct rabbitmq.url or rabbitmq.password_file, or change it at the broker \
             (rabbitmqctl change_password); the password file is read again at each attempt, but a systemd service must \
             be restarted because it reads a copy"
        }
        OutageKind::Vhost | OutageKind::Exchange => "; `postrider doctor` prints the commands that fix it",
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

#[cfg(test)]
mod tests {
    use super::unrouted_hint;

    #[test]
    fn an_exchange_name_is_a_literal_in_the_suggested_policy() {
        for (exchange, argument) in
            [("a.b", r"'^a\.b$'"), ("x'; id; '", r"'^x'\''; id; '\''$'"), ("a\nb", r"$'^a\012b$'")]
        {
            let hint = unrouted_hint(exchange, "key");
            assert!(hint.contains(&format!("set_policy unrouted {argument} ")), "{hint}");
        }
    }
}
