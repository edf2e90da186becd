//! Compares the body and headers of a delivery with the committed event.

use super::truth::Event;
use super::verdict::Violation;
use crate::delivery::{Delivery, Value};

impl Event {
    /// Lists the differences between this event and `delivery`.
    pub(super) fn differences(&self, delivery: &Delivery) -> Vec<Violation> {
        let mut found = Vec::new();
        if delivery.body != self.payload.as_deref().unwrap_or_default() {
            found.push(Violation::new(self, "the body differs from the stored payload"));
        }
        let is_null = delivery.headers.get("payload_null") == Some(&Value::Bool(true));
        if is_null != self.payload.is_none() {
            found.push(Violation::new(self, format!("the header payload_null says {is_null}")));
        }
        let expected = [
            ("aggregate_type", Value::Text(self.aggregate_type.clone())),
            ("aggregate_id", Value::Text(self.aggregate_id.clone())),
            ("aggregate_seq", Value::Long(self.aggregate_seq)),
        ];
        for (name, expected) in expected {
            let sent = delivery.headers.get(name);
            if sent != Some(&expected) {
                let sent = sent.map_or("nothing".to_owned(), Value::to_string);
                found.push(Violation::new(self, format!("the header {name} is {sent} and not {expected}")));
            }
        }
        found
    }
}
