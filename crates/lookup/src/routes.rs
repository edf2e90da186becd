//! Describes a route, and says how to make it work.

use postrider_relay::{Message, Quotes};
use postrider_terminal::suggest;
use serde::Serialize;
use serde_json::{Map, Value};

use crate::http_client::queue_finder::BoundQueue;

/// Names a route in a message.
pub fn describe(exchange: &str, routing_key: &str) -> String {
    format!("exchange {exchange:?}, routing key {routing_key:?}")
}

/// What to do about an exchange that RabbitMQ refuses.
pub fn exchange_step(exchange: &str) -> String {
    format!(
        "declare the exchange {exchange:?} and let the relay's user write to it, or correct its name in \
         rabbitmq.exchange or rabbitmq.routes"
    )
}

/// What to do about a route that leads to no queue.
pub fn binding_step(exchange: &str, routing_key: &str) -> String {
    let command = match exchange {
        "" => format!("declare the queue {}", Quotes::IfNeeded.around(routing_key)),
        _ => format!("bind a queue ({})", suggest::bind_queue(exchange, routing_key)),
    };
    format!("{command}, or correct rabbitmq.routing_key")
}

/// The destination of one message.
#[derive(Serialize)]
pub struct Route {
    pub exchange: String,
    pub routing_key: String,
    /// The queues whose bindings match now. Null without the management API.
    pub queues: Option<Vec<BoundQueue>>,
    /// `None` if only the quarantine table has the message.
    #[serde(skip)]
    pub headers: Option<Map<String, Value>>,
    /// `None` in the same case. An additional route can have an id of its own.
    #[serde(skip)]
    pub message_id: Option<String>,
}

impl Route {
    pub(crate) fn new(exchange: &str, routing_key: &str) -> Self {
        Self {
            exchange: exchange.to_owned(),
            routing_key: routing_key.to_owned(),
            queues: None,
            headers: None,
            message_id: None,
        }
    }

    pub(crate) fn of(message: &Message) -> Self {
        let headers =
            message.headers().map(|(name, value)| (name.to_owned(), serde_json::json!(value.owned())));
        Self {
            headers: Some(headers.collect()),
            message_id: Some(message.message_id().to_owned()),
            ..Self::new(&message.exchange, message.routing_key())
        }
    }

    pub fn describe(&self) -> String {
        describe(&self.exchange, &self.routing_key)
    }

    pub fn binding_step(&self) -> String {
        binding_step(&self.exchange, &self.routing_key)
    }
}
