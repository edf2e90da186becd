//! Applies the relay's rules for headers before an event is written.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

/// The relay quarantines an event with larger headers, whatever the broker allows.
const MAX_BYTES: usize = 1 << 20;

/// The relay drops headers with these names, and those that start with `postrider_`.
const RESERVED: [&str; 8] = [
    "aggregate_type",
    "aggregate_id",
    "aggregate_seq",
    "causation_id",
    "event_version",
    "occurred_at",
    "payload_null",
    "traceparent",
];

/// Returns the headers as JSON, or an error if no configuration of the relay accepts them.
pub(super) fn encode(headers: BTreeMap<String, Result<Value, String>>) -> Result<Option<String>, String> {
    let (mut members, mut size) = (Map::new(), 0);
    for (name, value) in headers {
        let value = value.map_err(|error| format!("the header {name:?} cannot be serialized: {error}"))?;
        let is_reserved = RESERVED.contains(&name.as_str()) || name.starts_with("postrider_");
        if value.is_object() || value.is_array() {
            if !is_reserved {
                tracing::warn!(
                    "the header {name:?} is nested, so the relay quarantines the event unless message.flat_headers \
                     is set: pass a string, a number or a boolean, or move the value to the payload"
                );
            }
        } else if name.len() > 255 {
            return Err(format!("a header's name has {} bytes, but AMQP allows only 255", name.len()));
        } else if name == "CC" || name == "BCC" {
            return Err(format!(
                "the header {name} would make RabbitMQ route copies of the message: use another name"
            ));
        } else if !is_reserved {
            size += name.len() + value.as_str().map_or(0, str::len);
        }
        members.insert(name, value);
    }
    if size > MAX_BYTES {
        return Err(format!(
            "the headers have {size} bytes, but the limit is 1 MiB: move the data to the payload"
        ));
    }
    Ok((!members.is_empty()).then(|| Value::Object(members).to_string()))
}
