//! Describes a route, and says how to make it work.

use postrider_relay::Quotes;
use postrider_service::health::Failing;
use postrider_service::output::suggest;

pub(super) fn describe(exchange: &str, routing_key: &str) -> String {
    format!("exchange {exchange:?}, routing key {routing_key:?}")
}

/// What an operator can do about a route that keeps failing, if the reason tells.
pub(super) fn cure(failure: &Failing) -> Option<String> {
    let (exchange, routing_key) = failure.route()?;
    if failure.is_unrouted() {
        return Some(binding_step(exchange, routing_key));
    }
    failure.blames_exchange().then(|| exchange_step(exchange))
}

pub(super) fn exchange_step(exchange: &str) -> String {
    format!(
        "declare the exchange {exchange:?} and let the relay's user write to it, or correct its name in \
         rabbitmq.exchange or rabbitmq.routes"
    )
}

pub(super) fn binding_step(exchange: &str, routing_key: &str) -> String {
    let command = match exchange {
        "" => format!("declare the queue {}", Quotes::IfNeeded.around(routing_key)),
        _ => format!("bind a queue ({})", suggest::bind_queue(exchange, routing_key)),
    };
    format!("{command}, or correct rabbitmq.routing_key")
}
