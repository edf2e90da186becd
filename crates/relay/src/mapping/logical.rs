//! Logical messages (`pg_logical_emit_message`) as events: an outbox without a table.
//!
//! The content is a JSON object whose members are named like the columns of the outbox.

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::Bytes;

use crate::message::{Reason, StoredMessage, for_each_member};
use crate::outbox::{ColumnType, Layout, RelationName, Role, columns_of};
use crate::pgoutput::{Position, Value};

use super::{EventRow, Mapping, Settings, UnmappableRow};

/// A JSON field, converted to the text that PostgreSQL would print for a column.
struct Field<'a> {
    printed: Option<Cow<'a, str>>,
    kind: ColumnType,
}

impl Mapping {
    /// Whether transactional messages of this prefix are events.
    pub(crate) fn is_event(&self, prefix: &[u8]) -> bool {
        self.settings.message_prefix.as_ref().is_some_and(|configured| configured.as_bytes() == prefix)
    }

    /// Maps the content of one message. If it has no id, one is generated from its position.
    pub(crate) fn map_message(&self, content: &[u8], position: Position) -> EventRow {
        let fields = match self.read_fields(content) {
            Ok(fields) => fields,
            Err(why) => {
                let body = Some(Bytes::copy_from_slice(content));
                let message = Box::new(StoredMessage { body, ..StoredMessage::default() });
                let detail = format!("the logical message {why}");
                return UnmappableRow { message, ..UnmappableRow::new(Reason::BadValue, detail) }.into();
            }
        };
        let columns = &self.settings.columns;
        let present: Vec<_> = fields.iter().map(|(name, field)| (name.as_bytes(), field.kind)).collect();
        let table = RelationName::new("", self.settings.message_prefix.as_deref().unwrap_or_default());
        let mut layout = Layout::new(table, &present, columns, &self.settings.extras);
        layout.columns.payload.kind = ColumnType::Json;
        let id = &mut layout.columns.id;
        if id.index.is_none() && id.default.is_none() {
            // An empty column name makes the mapping generate the id.
            id.name = "".into();
        }
        let values: Vec<_> =
            fields.values().map(|field| Value::from_text(field.printed.as_deref())).collect();
        self.map_row(&layout, &values, position, false)
    }

    /// Reads only the fields that the mapping uses, so that a message with many others costs no memory.
    fn read_fields<'a>(&self, content: &'a [u8]) -> Result<BTreeMap<Cow<'a, str>, Field<'a>>, &'static str> {
        let Settings { columns, extras, .. } = &self.settings;
        let standard = Role::ALL.map(|role| &*columns.get(role).column);
        let settings = standard.into_iter().chain(extras.iter().map(|extra| &*extra.column));
        let used: Vec<_> =
            settings.flat_map(|setting| columns_of(setting).chain([setting])).chain(["due_at"]).collect();
        let text = std::str::from_utf8(content).map_err(|_| "is not valid UTF-8")?;
        let mut fields = BTreeMap::new();
        for_each_member(text, |name, raw| {
            if used.contains(&&*name) {
                let is_payload = *name == *columns.payload.column;
                fields.insert(name, (raw, is_payload));
            }
        })
        .map_err(|_| "is not a JSON object")?;
        fields.into_iter().map(|(name, (raw, is_payload))| Ok((name, field(raw, is_payload)?))).collect()
    }
}

fn field(raw: &str, is_payload: bool) -> Result<Field<'_>, &'static str> {
    let (printed, kind) = match raw {
        "null" => return Ok(Field { printed: None, kind: ColumnType::Text }),
        // The payload is sent as the JSON that was written, even if it is a string or a number.
        _ if is_payload || raw.starts_with(['{', '[']) => (raw.into(), ColumnType::Json),
        "true" | "false" => (raw[..1].into(), ColumnType::Bool),
        _ if raw.starts_with('"') => {
            (serde_json::from_str(raw).map_err(|_| "contains invalid Unicode")?, ColumnType::Text)
        }
        _ if raw.parse::<i64>().is_ok() => (raw.into(), ColumnType::Int),
        _ => (raw.into(), ColumnType::Text),
    };
    Ok(Field { printed: Some(printed), kind })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mapping::Mapped;
    use crate::message::HeaderValue;
    use crate::pgoutput::Lsn;

    const POSITION: Position = Position { commit_lsn: Lsn(0x16B_3748), index: 2 };

    fn map(content: &str) -> Result<Mapped, (Reason, String)> {
        let settings = Settings { message_prefix: Some("outbox".into()), ..Settings::default() };
        let mut mapping = Mapping::new(settings);
        mapping.set_server_identity("77", 3);
        assert!(mapping.is_event(b"outbox") && !mapping.is_event(b"outbox2"));
        let mapped = mapping.map_message(content.as_bytes(), POSITION).result;
        mapped.map_err(|refused| (refused.reason, refused.detail))
    }

    #[test]
    fn a_logical_message_maps_like_a_row() {
        let mapped = map(
            r#"{"aggregate_type": "order", "aggregate_id": 42, "event_type": "pl\u00e4ced", "event_version": 2,
                "payload": {"total":  1E400, "a": 1, "a": 2}, "headers": {"x": true}, "correlation_id": null}"#,
        );
        let Mapped { message, aggregate, .. } = mapped.unwrap();
        assert_eq!(aggregate.parts(), ("order", "42"));
        assert_eq!(message.message_id(), "77/3/0/16B3748/2");
        assert_eq!(message.event_type(), "pläced");
        assert_eq!(message.body(), br#"{"total":  1E400, "a": 1, "a": 2}"#);
        assert_eq!((message.content_type(), message.correlation_id()), ("application/json", None));
        assert!(message.headers().any(|header| header == ("x", HeaderValue::Bool(true))));
        assert!(message.headers().any(|header| header == ("event_version", HeaderValue::Int(2))));
    }

    #[test]
    fn errors_do_not_quote_the_content() {
        let check = |content: &str, expected: (Reason, &str)| {
            let (reason, detail) = map(content).unwrap_err();
            assert_eq!((reason, &*detail), expected, "{content}");
        };
        check("secret", (Reason::BadValue, "the logical message is not a JSON object"));
        check("[]", (Reason::BadValue, "the logical message is not a JSON object"));
        check("{}", (Reason::MissingColumn, "the table has no column aggregate_type"));
        check(
            r#"{"aggregate_type": "a", "aggregate_id": null, "event_type": "b", "payload": 1}"#,
            (Reason::NullColumn, "the column aggregate_id is NULL"),
        );
    }

    #[test]
    fn an_explicit_id_and_any_json_payload_are_kept() {
        for payload in ["1", "\"text\"", "[1 , 2]", "true", "null"] {
            let content = format!(
                r#"{{"id": "E-1", "aggregate_type": "a", "aggregate_id": "1", "event_type": "b", "payload": {payload}}}"#
            );
            let message = map(&content).unwrap().message;
            assert_eq!(message.message_id(), "E-1");
            let expected = if payload == "null" { "" } else { payload };
            assert_eq!(std::str::from_utf8(message.body()).unwrap(), expected);
        }
    }
}
