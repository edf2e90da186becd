//! Maps a replayed row like the original, and adds the header `postrider_replay`.

use std::sync::Arc;

use crate::message::{AggregateKey, HeaderTable, Message, REPLAY};
use crate::outbox::{RelationName, Replay};
use crate::pgoutput::{Position, Value};

use super::{Mapped, Mapping, RouteResult, UnmappableRow};

impl Mapping {
    /// Maps the row in a replay request. `position` is the request's position.
    pub(crate) fn replay(&self, replay: &Replay, position: Position) -> Result<Mapped, UnmappableRow> {
        let (schema, name) = &replay.table;
        let columns = replay.columns.iter().map(|(name, type_id, _)| (&**name, *type_id));
        let layout = self.layout(RelationName::new(schema, name), columns);
        let values: Vec<_> =
            replay.columns.iter().map(|(.., text)| Value::from_text(text.as_deref())).collect();
        let mapped = self.map(&layout, &values, position).map_err(|mut refused| {
            // The header lets the `replay` command find its event in the quarantine.
            refused.draft.headers.push((REPLAY.into(), self.properties.flag().owned()));
            refused
        });
        let Mapped { message, aggregate, dropped_headers, further } = mapped?;
        let (exchange, sent_as, further) = match &replay.exchange {
            None => {
                let mark_replayed = |result: RouteResult| {
                    result.and_then(|message| self.mark_replayed(&message, None, &aggregate))
                };
                (None, aggregate.clone(), further.into_iter().map(mark_replayed).collect())
            }
            Some(exchange) => {
                // A separate aggregate keeps these replays in order without blocking the live events.
                let (kind, id) = aggregate.parts();
                (Some(&**exchange), AggregateKey::new(&format!("{exchange}:{kind}"), id), Vec::new())
            }
        };
        let message = self.mark_replayed(&message, exchange, &aggregate)?;
        Ok(Mapped { message, aggregate: sent_as, dropped_headers, further })
    }

    /// Adds the replay header and applies the exchange override, if any.
    fn mark_replayed(
        &self,
        message: &Message,
        exchange: Option<&str>,
        aggregate: &AggregateKey,
    ) -> RouteResult {
        let mut headers = HeaderTable::default();
        message.headers().for_each(|(name, value)| headers.push(name, value));
        headers.push(REPLAY, self.properties.flag());
        let exchange = exchange.map_or_else(|| Arc::clone(&message.exchange), Arc::from);
        message.with(exchange, headers.as_bytes()).map_err(|(reason, detail)| {
            let draft = Box::new(message.into());
            UnmappableRow { reason, detail, aggregate: Some(aggregate.clone()), draft, further: Vec::new() }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mapping::Settings;
    use crate::message::{HeaderValue, Reason};
    use crate::pgoutput::Lsn;

    const POSITION: Position = Position { commit_lsn: Lsn(9), index: 3 };

    fn replay(columns: &str, exchange: &str) -> Result<Mapped, (Reason, String)> {
        let text = format!(
            r#"{{"slot": "p", "table": ["postrider", "outbox"], "columns": [{columns}], "exchange": {exchange}}}"#
        );
        let replay = serde_json::from_str(&text).unwrap();
        let mapped = Mapping::new(Settings::default()).replay(&replay, POSITION);
        mapped.map_err(|refused| (refused.reason, refused.detail))
    }

    const KEY: &str = r#"["id", 2950, "E-1"], ["aggregate_type", 25, "order"], ["aggregate_id", 25, "42"],
        ["event_type", 25, "placed"]"#;

    #[test]
    fn a_replay_keeps_the_event_and_adds_its_header() {
        let columns = format!(r#"{KEY}, ["payload", 17, "\\x00ff"], ["aggregate_seq", 20, "7"]"#);
        let Mapped { message, aggregate, .. } = replay(&columns, "null").unwrap();
        assert_eq!(aggregate.parts(), ("order", "42"));
        assert_eq!(
            (message.message_id(), &*message.exchange, message.position),
            ("E-1", "postrider", POSITION)
        );
        assert_eq!((message.body(), message.content_type()), (&[0, 255][..], "application/octet-stream"));
        assert!(message.headers().any(|header| header == ("aggregate_seq", HeaderValue::Long(7))));
        assert!(message.headers().any(|header| header == ("postrider_replay", HeaderValue::Bool(true))));
        let elsewhere = replay(&columns, "\"audit\"").unwrap();
        assert_eq!(
            (&*elsewhere.message.exchange, elsewhere.aggregate.parts()),
            ("audit", ("audit:order", "42"))
        );
    }

    #[test]
    fn an_invalid_replay_is_unmappable() {
        let text = format!(r#"{{"slot": "p", "table": ["a", "b"], "columns": [{KEY}], "exchange": null}}"#);
        let mapping = Mapping::new(Settings::default());
        let refused = mapping.replay(&serde_json::from_str(&text).unwrap(), POSITION).unwrap_err();
        assert!(refused.draft.headers.iter().any(|(name, _)| &**name == REPLAY), "{refused:?}");
        let refused = replay(KEY, "null").unwrap_err();
        assert_eq!(refused, (Reason::MissingColumn, "the table has no column payload".to_owned()));
        let long = format!("{:?}", "x".repeat(256));
        let (reason, _) = replay(&format!(r#"{KEY}, ["payload", 114, "{{}}"]"#), &long).unwrap_err();
        assert_eq!(reason, Reason::ShortString);
    }
}
