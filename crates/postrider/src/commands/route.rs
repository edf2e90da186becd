//! Describes a route, and says how to give it a queue.

use crate::output::shell::quoted;

pub(super) fn describe(exchange: &str, routing_key: &str) -> String {
    format!("exchange {exchange:?}, routing key {routing_key:?}")
}

pub(super) fn binding_step(exchange: &str, routing_key: &str) -> String {
    let key = quoted(routing_key);
    let command = match exchange {
        "" => format!("declare the queue {key}"),
        _ => format!(
            "bind a queue (postrider queue declare NAME --exchange {} --bind {key})",
            quoted(exchange)
        ),
    };
    format!("{command}, or correct rabbitmq.routing_key")
}
