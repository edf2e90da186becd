//! Logical messages (`pg_logical_emit_message`) as events: an outbox without a table.
//!
//! The content is a JSON object whose members are named like the columns of the outbox.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde_json::value::RawValue;

use crate::columns::Role;
use crate::decode::Value;
use crate::draft::StoredMessage;
use crate::kind::Kind;
use crate::lsn::Position;
use crate::reason::Reason;
use crate::relation::{Layout, RelationName};

use super::{Mapped, Mapping, UnmappableRow};

/// A member's value as a column would print it.
struct Member {
    printed: Option<String>,
    kind: Kind,
}

impl Mapping {
    /// Whether transactional messages of this prefix are events.
    pub(crate) fn is_event(&self, prefix: &[u8]) -> bool {
        self.settings.message_prefix.as_ref().is_some_and(|ours| ours.as_bytes() == prefix)
    }

    /// Maps the content of one message. Without an id it has one made from its position.
    pub(crate) fn map_message(&self, content: &[u8], position: Position) -> Result<Mapped, UnmappableRow> {
        let members = match read(content) {
            Ok(members) => members,
            Err(why) => {
                let body = Some(Bytes::copy_from_slice(content));
                return Err(UnmappableRow {
                    reason: Reason::BadValue,
                    detail: format!("the logical message {why}"),
                    aggregate: None,
                    draft: Box::new(StoredMessage { body, ..StoredMessage::default() }),
                    further: Vec::new(),
                });
            }
        };
        let columns = &self.settings.columns;
        let is_payload = |name: &str| *name == *columns.get(Role::Payload).column;
        let there: Vec<_> = members.iter().map(|(name, member)| (name.as_bytes(), member.kind)).collect();
        let table = RelationName::new("", self.settings.message_prefix.as_deref().unwrap_or_default());
        let mut layout = Layout::new(table, &there, columns, &self.settings.extras);
        // Whatever JSON it is, it is the body as it stands there.
        layout.places.payload.kind = Kind::Json;
        let id = &mut layout.places.id;
        if id.index.is_none() && id.default.is_none() {
            id.name = "".into();
        }
        let mut values = Vec::with_capacity(members.len());
        for (name, member) in &members {
            values.push(match &member.printed {
                None => Value::Null,
                Some(_) if is_payload(name) => Value::Text(payload(content, name)),
                Some(printed) => Value::Text(printed.as_bytes()),
            });
        }
        self.map(&layout, &values, position)
    }
}

/// The member's bytes as they stand in the content, which has been read before.
fn payload<'a>(content: &'a [u8], name: &str) -> &'a [u8] {
    let object: BTreeMap<Box<str>, &'a RawValue> = serde_json::from_slice(content).unwrap_or_default();
    object.get(name).map_or(b"null", |raw| raw.get().as_bytes())
}

fn read(content: &[u8]) -> Result<BTreeMap<Box<str>, Member>, &'static str> {
    let text = std::str::from_utf8(content).map_err(|_| "is no UTF-8")?;
    let object: BTreeMap<Box<str>, &RawValue> =
        serde_json::from_str(text).map_err(|_| "is no JSON object")?;
    let member = |raw: &RawValue| -> Result<Member, &'static str> {
        let raw = raw.get();
        Ok(match raw.as_bytes().first() {
            Some(b'n') => Member { printed: None, kind: Kind::Text },
            Some(b't') => Member { printed: Some("t".to_owned()), kind: Kind::Bool },
            Some(b'f') => Member { printed: Some("f".to_owned()), kind: Kind::Bool },
            Some(b'"') => {
                let text: String = serde_json::from_str(raw).map_err(|_| "has text that is no Unicode")?;
                Member { printed: Some(text), kind: Kind::Text }
            }
            Some(b'{' | b'[') => Member { printed: Some(raw.to_owned()), kind: Kind::Json },
            _ if raw.parse::<i64>().is_ok() => Member { printed: Some(raw.to_owned()), kind: Kind::Int },
            _ => Member { printed: Some(raw.to_owned()), kind: Kind::Text },
        })
    };
    object.into_iter().map(|(name, raw)| Ok((name, member(raw)?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::header_value::HeaderValue;
    use crate::lsn::Lsn;
    use crate::mapping::Settings;

    const POSITION: Position = Position { commit_lsn: Lsn(0x16B_3748), index: 2 };

    fn map(content: &str) -> Result<Mapped, (Reason, String)> {
        let settings = Settings { message_prefix: Some("outbox".into()), ..Settings::default() };
        let mut mapping = Mapping::new(settings);
        mapping.set_server_identity("77", 3);
        assert!(mapping.is_event(b"outbox") && !mapping.is_event(b"outbox2"));
        let mapped = mapping.map_message(content.as_bytes(), POSITION);
        mapped.map_err(|refused| (refused.reason, refused.detail))
    }

    #[test]
    fn a_message_is_an_event_like_a_row() {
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
    fn what_is_no_event_is_refused_and_not_shown() {
        let check = |content: &str, expected: (Reason, &str)| {
            let (reason, detail) = map(content).unwrap_err();
            assert_eq!((reason, &*detail), expected, "{content}");
        };
        check("secret", (Reason::BadValue, "the logical message is no JSON object"));
        check("[]", (Reason::BadValue, "the logical message is no JSON object"));
        check("{}", (Reason::MissingColumn, "the table has no column aggregate_type"));
        check(
            r#"{"aggregate_type": "a", "aggregate_id": null, "event_type": "b", "payload": 1}"#,
            (Reason::NullColumn, "the column aggregate_id is NULL"),
        );
    }

    #[test]
    fn an_id_of_its_own_and_any_payload_are_kept() {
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
