//! Builds the suggested commands that create exchanges, queues and bindings.
//!
//! They use `rabbitmqctl import_definitions`, which is the same in all supported versions and needs no plugin.
//! `rabbitmqadmin` is avoided because its versions 1 and 2 have incompatible syntax.

use postrider_relay::{Quotes, ShellCommand};
use serde_json::{Value, json};

/// The name of the suggested dead-letter queue, and of its exchange unless the queue already names one.
pub(super) const DEAD_LETTERS: &str = "dead-letters";

/// Returns the command that creates `definitions`. Objects that already exist are left unchanged.
pub(super) fn import(definitions: &Value) -> String {
    format!("{} | rabbitmqctl import_definitions", command("printf %s").argument(&definitions.to_string()))
}

/// Starts a command for the broker, in which every value is quoted.
pub(super) fn command(program: &'static str) -> ShellCommand {
    ShellCommand::new(program).quotes(Quotes::Single)
}

pub(super) fn exchange(vhost: &str, name: &str, kind: &str) -> Value {
    json!({"vhost": vhost, "name": name, "type": kind, "durable": true, "auto_delete": false, "arguments": {}})
}

pub(crate) fn queue(vhost: &str, name: &str) -> Value {
    json!({"vhost": vhost, "name": name, "durable": true, "auto_delete": false, "arguments": {}})
}

pub(super) fn binding(vhost: &str, exchange: &str, queue: &str, routing_key: &str) -> Value {
    json!({
        "vhost": vhost, "source": exchange, "destination": queue, "destination_type": "queue",
        "routing_key": routing_key, "arguments": {},
    })
}

/// Returns the definitions of the fanout exchange `source`, the queue [`DEAD_LETTERS`] and their binding.
pub(super) fn dead_letter_queue(vhost: &str, source: &str, routing_key: &str) -> Value {
    json!({
        "exchanges": [exchange(vhost, source, "fanout")],
        "queues": [queue(vhost, DEAD_LETTERS)],
        "bindings": [binding(vhost, source, DEAD_LETTERS, routing_key)],
    })
}
