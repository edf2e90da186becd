//! Builds the calls of the outbox's SQL functions, for either driver.

use std::fmt::Display;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio_postgres::types::{ToSql, Type};

use super::error::OutboxError;
use super::event::NewEvent;
use super::headers;

/// The driver's conversion overflows for times that are not much further from 1970.
const FURTHEST: Duration = Duration::from_hours(290_000 * 365 * 24);

/// A call with named arguments. Those without a value are left out, so that they take the function's defaults and an
/// older schema need not know them.
pub(crate) struct Call {
    function: &'static str,
    arguments: Vec<String>,
    values: Vec<(Box<dyn ToSql + Send + Sync>, Type)>,
}

impl Call {
    pub(crate) fn emit(event: NewEvent) -> Result<Self, OutboxError> {
        Self::new("emit").event(event).map_err(OutboxError::Invalid)
    }

    pub(crate) fn schedule(
        event: NewEvent,
        due_at: SystemTime,
        name: Option<&str>,
    ) -> Result<Self, OutboxError> {
        Self::new("schedule").text("name", name).event(event.due_at(due_at)).map_err(OutboxError::Invalid)
    }

    pub(crate) fn cancel(id: &str) -> Self {
        Self::new("cancel").text("id", Some(id))
    }

    pub(crate) fn cancel_timer(aggregate_type: &str, aggregate_id: impl Display, name: &str) -> Self {
        Self::new("cancel")
            .text("aggregate_type", Some(aggregate_type))
            .text("aggregate_id", Some(aggregate_id.to_string()))
            .text("name", Some(name))
    }

    pub(crate) fn statement(&self) -> String {
        format!("select postrider.{}({})::text", self.function, self.arguments.join(", "))
    }

    pub(crate) fn parameters(&self) -> Vec<(&(dyn ToSql + Sync), Type)> {
        self.values.iter().map(|(value, kind)| (&**value as &(dyn ToSql + Sync), kind.clone())).collect()
    }

    fn new(function: &'static str) -> Self {
        Self { function, arguments: Vec::new(), values: Vec::new() }
    }

    fn event(self, event: NewEvent) -> Result<Self, String> {
        let payload = event.payload.map_err(|error| format!("the payload cannot be serialized: {error}"))?;
        // As in the other libraries, a null payload is stored as NULL.
        let payload = Some(payload).filter(|json| json != "null");
        self.text("aggregate_type", Some(event.aggregate_type))
            .text("aggregate_id", Some(event.aggregate_id))
            .text("event_type", Some(event.event_type))
            .bind("payload", Some(payload), Type::TEXT, "::json")
            .bind("id", event.id, Type::TEXT, "::uuid")
            .bind("event_version", event.event_version, Type::INT4, "")
            .bind("headers", headers::encode(event.headers)?, Type::TEXT, "::jsonb")
            .bind("aggregate_seq", event.aggregate_seq, Type::INT8, "")
            .text("correlation_id", event.correlation_id)
            .text("causation_id", event.causation_id)
            .text("traceparent", event.traceparent)
            .text("routing_key", event.routing_key)
            .text("exchange", event.exchange)
            .text("content_type", event.content_type)
            .time("occurred_at", event.occurred_at)?
            .time("due_at", event.due_at)
    }

    fn text(self, name: &str, value: Option<impl Into<String>>) -> Self {
        self.bind(name, value.map(Into::<String>::into), Type::TEXT, "")
    }

    fn time(self, name: &str, value: Option<SystemTime>) -> Result<Self, String> {
        let distance =
            |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap_or_else(|before| before.duration());
        if value.is_some_and(|time| distance(time) > FURTHEST) {
            return Err(format!("{name} is outside the range of PostgreSQL's timestamps"));
        }
        Ok(self.bind(name, value, Type::TIMESTAMPTZ, ""))
    }

    fn bind(
        mut self,
        name: &str,
        value: Option<impl ToSql + Send + Sync + 'static>,
        kind: Type,
        cast: &str,
    ) -> Self {
        if let Some(value) = value {
            self.values.push((Box::new(value), kind));
            self.arguments.push(format!("{name} => ${}{cast}", self.values.len()));
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn no_value_is_part_of_the_statement() {
        let event = NewEvent::new("order", 7, "placed", ["secret"]).header("token", "secret");
        assert!(!format!("{event:?}").contains("secret"));
        assert_eq!(
            Call::emit(event).unwrap().statement(),
            "select postrider.emit(aggregate_type => $1, aggregate_id => $2, event_type => $3, payload => $4::json, \
             headers => $5::jsonb)::text"
        );
    }

    #[test]
    fn an_event_that_cannot_be_published_is_refused() {
        let event = || NewEvent::new("order", 7, "placed", 1);
        let unserializable = BTreeMap::from([((1, 2), 3)]);
        for (event, expected) in [
            (NewEvent::new("order", 7, "placed", &unserializable), "payload cannot be serialized"),
            (event().header("map", &unserializable), "\"map\" cannot be serialized"),
            (event().header("BCC", "audit"), "route copies"),
            (event().header("é".repeat(128), 1), "256 bytes"),
            (event().header("large", "x".repeat(1 << 20)), "1 MiB"),
            (event().due_at(UNIX_EPOCH + FURTHEST * 3), "due_at is outside"),
        ] {
            let error = Call::emit(event).err().expect(expected).to_string();
            assert!(error.contains(expected), "{error}");
        }
        assert!(Call::emit(event().header("nested", [1])).is_ok());
    }
}
