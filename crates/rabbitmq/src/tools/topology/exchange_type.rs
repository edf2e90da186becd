//! Finds the type of an exchange. AMQP has no query for it, but RabbitMQ names it when it refuses a different declaration.

use super::{Client, NO_LIMIT, TopologyObject};
use crate::settings::Settings;
use crate::tools::connection::LapinConnection;

/// Returns the type of `settings.exchange`, or the configured type if that exchange does not exist yet. It changes nothing.
///
/// Returns `None` if the broker does not tell, usually because the user lacks the configure permission on the exchange.
pub async fn exchange_type(settings: &Settings) -> Option<String> {
    // The specification defines these exchanges (AMQP 0-9-1 section 3.1.3), and RabbitMQ adds `amq.headers`.
    match settings.exchange.strip_prefix("amq.") {
        Some(kind @ ("direct" | "fanout" | "topic" | "headers")) => return Some(kind.to_owned()),
        Some("match") => return Some("headers".to_owned()),
        _ => {}
    }
    // The connection is not shared, because RabbitMQ 3 closes it if it does not know the configured type.
    let broker = Box::pin(LapinConnection::connect_any(settings)).await.ok()?;
    let client = Client { broker, settings, delivery_limit: NO_LIMIT };
    let found = redeclare(&client).await;
    client.broker.close(settings.confirm_timeout).await;
    found
}

async fn redeclare(client: &Client<'_>) -> Option<String> {
    let (name, configured) = (client.settings.exchange.clone(), client.settings.exchange_type.clone());
    let exchange = TopologyObject::Exchange { name, kind: configured.clone(), hash_header: None };
    if !client.exists(&exchange).await.ok()? {
        return Some(configured);
    }
    match client.declare(&exchange, false, NO_LIMIT).await.ok()? {
        None => Some(configured),
        // RabbitMQ compares the type first, so it is the same if another property differs, such as an alternate exchange.
        Some((406, reply)) if reply.contains("inequivalent arg") && !reply.contains("arg 'type'") => {
            Some(configured)
        }
        Some((_, reply)) => current_type(&reply).map(str::to_owned),
    }
}

/// Extracts the exchange's actual type from a broker error such as "inequivalent arg 'type' for exchange 'x'
/// in vhost '/': received 'topic' but current is 'direct'".
pub fn current_type(reply: &str) -> Option<&str> {
    let (_, rest) = reply.split_once("inequivalent arg 'type'")?;
    // A plugin's type has two pairs of quotes. A long reply is cut off, and then lacks the closing ones.
    Some(rest.rsplit_once("current is '")?.1.trim_start_matches('\'').split_once('\'')?.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exchange_type_is_parsed_from_the_broker_error() {
        let other = "406 PRECONDITION_FAILED - inequivalent arg 'type' for exchange 'x' in vhost '/': received \
                     'topic' but current is 'direct'";
        assert_eq!(current_type(other), Some("direct"));
        assert_eq!(current_type(&other.replace("direct", "'x-random'")), Some("x-random"));
        assert_eq!(current_type(&other.replace("direct'", "dir...")), None);
        let transient = "406 PRECONDITION_FAILED - inequivalent arg 'durable' for exchange 'x' in vhost '/': \
                         received 'true' but current is 'false'";
        assert_eq!(current_type(transient), None);
    }
}
