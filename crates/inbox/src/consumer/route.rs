//! The exchange and routing key of a message that has returned to a queue through the default exchange.
//!
//! The libraries of all languages are tested against the same cases, in `tests/routes.json`.

use lapin::BasicProperties;
use lapin::types::{AMQPValue, FieldTable};

type Route = (String, String);

/// Returns the route with which a delivery was first published.
pub(super) fn original(exchange: &str, routing_key: &str, properties: &BasicProperties) -> Route {
    let restored = properties.headers().as_ref().filter(|_| exchange.is_empty()).and_then(|headers| {
        let resent = field(headers, "postrider_exchange").zip(field(headers, "postrider_routing_key"));
        resent.or_else(|| dead_lettered(headers, routing_key))
    });
    restored.unwrap_or_else(|| (exchange.to_owned(), routing_key.to_owned()))
}

/// The route by which the message had reached `queue` before the broker dead-lettered it.
fn dead_lettered(headers: &FieldTable, queue: &str) -> Option<Route> {
    let deaths = headers.inner().get("x-death")?.as_array()?.as_slice();
    deaths.iter().filter_map(AMQPValue::as_field_table).find_map(|death| {
        let key = death.inner().get("routing-keys")?.as_array()?.as_slice().first()?;
        let route = (field(death, "exchange")?, text(key)?);
        // A route through the default exchange may be that of an earlier return.
        (field(death, "queue")? == queue && !route.0.is_empty()).then_some(route)
    })
}

fn field(table: &FieldTable, name: &str) -> Option<String> {
    text(table.inner().get(name)?)
}

fn text(value: &AMQPValue) -> Option<String> {
    match value {
        AMQPValue::LongString(text) => Some(String::from_utf8_lossy(text.as_bytes()).into_owned()),
        AMQPValue::ShortString(text) => Some(text.to_string()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::{Value, json};

    use super::*;

    fn header(json: &Value) -> AMQPValue {
        match json {
            Value::Null => AMQPValue::Void,
            Value::Bool(value) => AMQPValue::Boolean(*value),
            Value::Number(number) => AMQPValue::LongLongInt(number.as_i64().unwrap()),
            Value::String(text) => AMQPValue::LongString(text.as_str().into()),
            Value::Array(items) => AMQPValue::FieldArray(items.iter().map(header).collect::<Vec<_>>().into()),
            Value::Object(members) => {
                let members = members.iter().map(|(name, value)| (name.as_str().into(), header(value)));
                AMQPValue::FieldTable(members.collect::<BTreeMap<_, _>>().into())
            }
        }
    }

    #[test]
    fn a_message_keeps_its_route() {
        let cases: Vec<Value> = serde_json::from_str(include_str!("../../tests/routes.json")).unwrap();
        for case in cases {
            let headers = header(&case["headers"]).as_field_table().unwrap().clone();
            let properties = BasicProperties::default().with_headers(headers);
            let [exchange, key] = [0, 1].map(|at| case["delivered"][at].as_str().unwrap());
            let route = original(exchange, key, &properties);
            assert_eq!(json!(route), case["expect"], "{case}");
            assert_eq!(original(&route.0, &route.1, &properties), route, "deferred: {case}");
        }
    }
}
