//! What the core wants told, in the words of the log; never with a payload.

use postrider_rabbitmq::OutageKind;
use postrider_relay::{HoldCause, Notice, Reason};
use tracing::{info, warn};

/// What an operator can do about a route without a queue.
fn unrouted_hint(exchange: &str, routing_key: &str) -> String {
    if exchange.is_empty() && routing_key.is_empty() {
        return "these events have neither an exchange nor a routing key: see where the configuration or their rows take \
                them from"
            .to_owned();
    }
    if exchange.is_empty() {
        return format!(
            "the default exchange delivers to the queue that the routing key names: declare the queue \
             {routing_key:?} and run `postrider quarantine retry --reason unrouted`"
        );
    }
    format!(
        "bind a queue and run `postrider quarantine retry --reason unrouted`; or set quarantine.unrouted: \
    key parks the later events of the aggregate behind it, event parks it alone, accept counts it as delivered; \
    or let the broker keep such messages: \
    rabbitmqctl set_policy unrouted '^{exchange}$' '{{\"alternate-exchange\":\"unrouted\"}}' --apply-to exchanges \
    (--vhost for another than /), with a queue bound to the fanout exchange \"unrouted\""
    )
}

/// Writes one notice to the log.
pub(crate) fn tell(notice: &Notice) {
    match notice {
        Notice::Quarantined { position, reason, detail, followers } => {
            warn!(%position, %reason, followers, "event quarantined: {detail}");
        }
        Notice::Held { position, reason, detail, cause } => {
            let why = hold(*cause);
            warn!(%position, %reason, "event held ({why}), its aggregate waits: {detail}");
        }
        Notice::Resumed => info!("hold ended: an event was delivered"),
        Notice::Released { position } => info!(%position, "held event delivered"),
        Notice::PutBack { position, reason, detail } => {
            warn!(%position, %reason, "event from the quarantine failed and is parked again: {detail}");
        }
        Notice::BadRoute { exchange, routing_key, reason, settled } => {
            let (exchange, routing_key) = (&**exchange, &**routing_key);
            match (reason, settled) {
                (Reason::Unrouted, false) => {
                    warn!(
                        exchange,
                        routing_key, "no queue is bound for this route; its events wait and are tried again"
                    );
                }
                (Reason::Unrouted, true) => {
                    warn!(
                        exchange,
                        routing_key,
                        "unroutable: events of this route go to quarantine until a queue is bound: {}",
                        unrouted_hint(exchange, routing_key)
                    );
                }
                (Reason::Nacked, _) => warn!(
                    exchange,
                    routing_key,
                    "RabbitMQ refuses events of this route (basic.nack): a queue behind it is full (max-length with \
                     reject-publish) or cannot store them; they wait in order and are tried again until it takes them: \
                     drain the queue, or raise its limit"
                ),
                (_, false) => warn!(
                    exchange,
                    routing_key,
                    "the broker does not confirm events of this route (a queue without a majority, say); \
                     they wait and are tried again"
                ),
                (_, true) => warn!(
                    exchange,
                    routing_key,
                    "unconfirmed: events of this route go to quarantine until the broker confirms one again"
                ),
            }
        }
        Notice::Followed { id, verb, rows } => {
            info!(request = id, rows, "request from postrider.command executed: {verb}");
        }
        Notice::Pruned { rows, requests } => info!(
            events = rows,
            requests,
            "deleted what was delivered, discarded or followed longer ago than quarantine.retention_days"
        ),
        Notice::BadCommand { position, why } => {
            warn!(%position, "ignored a row of postrider.command: {why}");
        }
        Notice::ColumnsLost { columns } => {
            let columns = columns.join(", ");
            warn!(
                columns,
                "the outbox table has these columns no more: events are made without them, and go to quarantine \
                 where they need them; give them their names again, or name the new ones in the section outbox of the \
                 configuration"
            );
        }
        Notice::OtherTable { table } => warn!(
            table,
            "the rows of this table are not sent: the publication covers it, but outbox.table does not name it; name it \
             there as well and send what was passed over by `postrider replay`, or take the table out of the publication"
        ),
        Notice::HeaderDropped { name } => {
            warn!(name, "header left out of messages: the name is Postrider's own");
        }
        Notice::UnknownMessage { letter } => {
            warn!(
                letter,
                "the stream has messages of a type that this version does not know; they are skipped"
            );
        }
    }
}

/// What helps against an outage that waiting does not mend; behind the broker's own words.
pub(crate) fn cure(outage: OutageKind) -> &'static str {
    match outage {
        OutageKind::Login => {
            "; the user or the password is wrong: correct rabbitmq.url or rabbitmq.password_file, or change it at the broker \
             (rabbitmqctl change_password); the password file is read again at each attempt, but a systemd service has a copy \
             from its start: restart that"
        }
        OutageKind::Vhost | OutageKind::Exchange => "; `postrider doctor` prints the commands that mend it",
        OutageKind::Unreachable
        | OutageKind::Tls
        | OutageKind::Silent
        | OutageKind::Closed
        | OutageKind::Broken => "",
    }
}

/// Why the relay holds, for people.
pub(crate) fn hold(cause: HoldCause) -> &'static str {
    match cause {
        HoldCause::Burst => "quarantine.burst_events undeliverable events came without one delivery between",
        HoldCause::Halt => "quarantine.scope is halt",
    }
}
