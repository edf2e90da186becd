//! An event that is about to be written.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::time::SystemTime;

use serde::Serialize;
use serde_json::Value;

/// A row for `postrider.outbox`. Columns that are not set take the table's defaults.
///
/// If a value cannot be serialized, the function that writes the event returns the error. `Debug` omits the payload
/// and the headers.
#[derive(Clone)]
#[must_use = "pass the event to `emit` or `schedule`"]
pub struct NewEvent {
    pub(super) aggregate_type: String,
    pub(super) aggregate_id: String,
    pub(super) event_type: String,
    pub(super) payload: Result<String, String>,
    pub(super) headers: BTreeMap<String, Result<Value, String>>,
    pub(super) id: Option<String>,
    pub(super) event_version: Option<i32>,
    pub(super) occurred_at: Option<SystemTime>,
    pub(super) due_at: Option<SystemTime>,
    pub(super) aggregate_seq: Option<i64>,
    pub(crate) correlation_id: Option<String>,
    pub(crate) causation_id: Option<String>,
    pub(crate) traceparent: Option<String>,
    pub(super) routing_key: Option<String>,
    pub(super) exchange: Option<String>,
    pub(super) content_type: Option<String>,
}

impl NewEvent {
    /// Creates an event whose payload is serialized as JSON. Pass a `serde_json::value::RawValue` for text that is
    /// already JSON.
    pub fn new(
        aggregate_type: impl Display,
        aggregate_id: impl Display,
        event_type: impl Display,
        payload: impl Serialize,
    ) -> Self {
        Self {
            aggregate_type: aggregate_type.to_string(),
            aggregate_id: aggregate_id.to_string(),
            event_type: event_type.to_string(),
            payload: serde_json::to_string(&payload).map_err(|error| error.to_string()),
            headers: BTreeMap::new(),
            id: None,
            event_version: None,
            occurred_at: None,
            due_at: None,
            aggregate_seq: None,
            correlation_id: None,
            causation_id: None,
            traceparent: None,
            routing_key: None,
            exchange: None,
            content_type: None,
        }
    }

    /// Adds a header, whose value should be a string, a number or a boolean.
    pub fn header(mut self, name: impl Into<String>, value: impl Serialize) -> Self {
        self.headers.insert(name.into(), serde_json::to_value(value).map_err(|error| error.to_string()));
        self
    }

    /// Sets the event's id, which must be a UUID. The default is a new one of version 7.
    pub fn id(self, id: impl Display) -> Self {
        Self { id: Some(id.to_string()), ..self }
    }

    /// Sets the version of the payload's format. The default is 1.
    pub fn event_version(self, event_version: i32) -> Self {
        Self { event_version: Some(event_version), ..self }
    }

    /// Sets when the event happened. The default is the start of the transaction.
    pub fn occurred_at(self, occurred_at: impl Into<SystemTime>) -> Self {
        Self { occurred_at: Some(occurred_at.into()), ..self }
    }

    /// Keeps the event from being sent before this time.
    pub fn due_at(self, due_at: impl Into<SystemTime>) -> Self {
        Self { due_at: Some(due_at.into()), ..self }
    }

    /// Sets the event's number in its aggregate, which counts from 1 without gaps.
    pub fn aggregate_seq(self, aggregate_seq: i64) -> Self {
        Self { aggregate_seq: Some(aggregate_seq), ..self }
    }

    /// Sets the id that all events of one request or workflow share.
    pub fn correlation_id(self, correlation_id: impl Display) -> Self {
        Self { correlation_id: Some(correlation_id.to_string()), ..self }
    }

    /// Sets the id of the message that has caused this event.
    pub fn causation_id(self, causation_id: impl Display) -> Self {
        Self { causation_id: Some(causation_id.to_string()), ..self }
    }

    /// Sets the W3C trace context, from which the relay and consumers continue the trace.
    pub fn traceparent(self, traceparent: impl Display) -> Self {
        Self { traceparent: Some(traceparent.to_string()), ..self }
    }

    /// Overrides the routing key that the relay would choose.
    pub fn routing_key(self, routing_key: impl Display) -> Self {
        Self { routing_key: Some(routing_key.to_string()), ..self }
    }

    /// Overrides the exchange that the relay would choose.
    pub fn exchange(self, exchange: impl Display) -> Self {
        Self { exchange: Some(exchange.to_string()), ..self }
    }

    /// Overrides the message's content type.
    pub fn content_type(self, content_type: impl Display) -> Self {
        Self { content_type: Some(content_type.to_string()), ..self }
    }
}

impl fmt::Debug for NewEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NewEvent")
            .field("aggregate_type", &self.aggregate_type)
            .field("aggregate_id", &self.aggregate_id)
            .field("event_type", &self.event_type)
            .finish_non_exhaustive()
    }
}
