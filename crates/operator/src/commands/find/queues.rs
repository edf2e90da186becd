//! Asks the management API which queues the routes of the events lead to now.

use std::collections::BTreeMap;

use postrider_relay::Message;
use postrider_service::config::Config;
use postrider_service::http_client::queue_finder::{BoundQueue, QueueFinder};
use postrider_service::output::notice;
use serde::Serialize;
use serde_json::{Map, Value};

use super::Event;
use crate::commands::route;

/// The destination of one message.
#[derive(Serialize)]
pub(in crate::commands) struct Route {
    pub(in crate::commands) exchange: String,
    pub(in crate::commands) routing_key: String,
    /// The queues whose bindings match now. Null without the management API.
    pub(super) queues: Option<Vec<BoundQueue>>,
    /// `None` if only the quarantine table has the message.
    #[serde(skip)]
    headers: Option<Map<String, Value>>,
    /// `None` in the same case. An additional route can have an id of its own.
    #[serde(skip)]
    pub(super) message_id: Option<String>,
}

impl Route {
    pub(super) fn new(exchange: &str, routing_key: &str) -> Self {
        Self {
            exchange: exchange.to_owned(),
            routing_key: routing_key.to_owned(),
            queues: None,
            headers: None,
            message_id: None,
        }
    }

    pub(super) fn of(message: &Message) -> Self {
        let headers =
            message.headers().map(|(name, value)| (name.to_owned(), serde_json::json!(value.owned())));
        Self {
            headers: Some(headers.collect()),
            message_id: Some(message.message_id().to_owned()),
            ..Self::new(&message.exchange, message.routing_key())
        }
    }

    pub(super) fn describe(&self) -> String {
        route::describe(&self.exchange, &self.routing_key)
    }

    pub(super) fn binding_step(&self) -> String {
        route::binding_step(&self.exchange, &self.routing_key)
    }
}

/// Fills in the queues. If that is not possible, it says why and leaves them unknown.
pub(in crate::commands) async fn look_up(config: &Config, events: &mut [Event]) {
    if events.iter().all(|event| event.routes.is_empty()) {
        return;
    }
    let Some(finder) = QueueFinder::new(config) else {
        return notice(
            "set rabbitmq.management_url to see which queues receive these events, and whether they are full",
        );
    };
    let mut answers = BTreeMap::new();
    for event in events {
        for route in &mut event.routes {
            match finder
                .bound(&route.exchange, &route.routing_key, route.headers.as_ref(), &mut answers)
                .await
            {
                Ok(queues) => route.queues = Some(queues),
                Err(error) => return notice(&format!("the queues are unknown: failed to {error:#}")),
            }
        }
        let queues = event.routes.iter().flat_map(|route| route.queues.iter().flatten());
        event.queues = (!event.routes.is_empty()).then(|| queues.map(|queue| queue.name.clone()).collect());
    }
}
