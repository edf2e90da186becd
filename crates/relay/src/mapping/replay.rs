//! Maps a replayed row like the original, and adds the header `postrider_replay`.

use std::sync::Arc;

use crate::message::{AggregateKey, HeaderTable, HeaderValue, REPLAY};
use crate::outbox::{RelationName, Replay};
use crate::pgoutput::{Position, Value};

use super::{EventRow, Mapped, Mapping, RouteResult, UnmappableRow};

/// The headers with the event's own route, in a message that is replayed to one queue.
const EXCHANGE: &str = "postrider_exchange";
const ROUTING_KEY: &str = "postrider_routing_key";

/// The request that a replayed event comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReplayOrigin {
    /// The slot whose relay should publish the event.
    pub(crate) slot: String,
    /// The replay's id, if its command has registered one.
    pub(crate) id: Option<i64>,
    /// The event goes to another exchange or to one queue.
    pub(crate) is_redirected: bool,
}

/// Where a replay sends its events instead of their own routes.
#[derive(Clone, Copy, Default)]
pub(super) struct Redirect<'a> {
    pub(super) exchange: Option<&'a str>,
    pub(super) queue: Option<&'a str>,
}

impl Mapping {
    /// Maps the row in a replay request. `position` is the request's position.
    pub(crate) fn replay(&self, replay: Replay, position: Position) -> EventRow {
        let (schema, name) = &replay.table;
        let columns = replay.columns.iter().map(|(name, type_id, _)| (&**name, *type_id));
        let layout = self.layout(RelationName::new(schema, name), columns);
        let values: Vec<_> =
            replay.columns.iter().map(|(.., text)| Value::from_text(text.as_deref())).collect();
        let redirect = Redirect { exchange: replay.exchange.as_deref(), queue: replay.queue.as_deref() };
        let destination = redirect.queue.or(redirect.exchange);
        // A separate aggregate keeps replays to another destination in order without blocking the live events.
        let ordered_by = |aggregate: AggregateKey| match (destination, aggregate.parts()) {
            (Some(name), (kind, id)) => AggregateKey::new(&format!("{name}:{kind}"), id),
            (None, _) => aggregate,
        };
        let extra_routes = |results: Vec<RouteResult>| {
            if destination.is_some() {
                return Vec::new();
            }
            // The last message comes first.
            let discarded =
                replay.messages.map_or(0, |messages| (results.len() + 1).saturating_sub(messages));
            results.into_iter().skip(discarded).map(|result| self.label_replayed(result, redirect)).collect()
        };
        let row = self.map_row(&layout, &values, position, true);
        let result = match row.result {
            Ok(Mapped { message, aggregate, dropped_headers, further }) => {
                let (aggregate, further) = (ordered_by(aggregate), extra_routes(further));
                match self.label_replayed(Ok(message), redirect) {
                    Ok(message) => Ok(Mapped { message, aggregate, dropped_headers, further }),
                    Err(row) => Err(UnmappableRow { aggregate: Some(aggregate), further, ..row }),
                }
            }
            Err(row) => {
                let (aggregate, further) = (row.aggregate.map(ordered_by), extra_routes(row.further));
                Err(self.label_unmappable(UnmappableRow { aggregate, further, ..row }, redirect))
            }
        };
        // A copy for another destination does not reach the event's consumers, so it does not mark the row.
        let cell = |name: &str| {
            replay.columns.iter().position(|(column, ..)| **column == *name).map(|at| values[at])
        };
        let row_key =
            self.key_columns(&layout).filter(|_| destination.is_none()).map(|columns| columns.key_of(cell));
        let origin =
            ReplayOrigin { slot: replay.slot, id: replay.id, is_redirected: replay.exchange.is_some() };
        let (due_us, inserted_us) = if replay.fired { (None, None) } else { (row.due_us, row.inserted_us) };
        EventRow { result, due_us, inserted_us, replay: Some(origin), row_key, ..row }
    }

    /// Adds the replay header and applies the redirection, if any.
    pub(super) fn label_replayed(&self, result: RouteResult, redirect: Redirect<'_>) -> RouteResult {
        let labeled = result.and_then(|message| {
            let mut headers = HeaderTable::default();
            message.headers().for_each(|(name, value)| headers.push(name, value));
            headers.push(REPLAY, self.properties.flag());
            if redirect.queue.is_some() {
                headers.push(EXCHANGE, HeaderValue::Text(&*message.exchange));
                headers.push(ROUTING_KEY, HeaderValue::Text(message.routing_key()));
            }
            let exchange = redirect.exchange.map_or_else(|| Arc::clone(&message.exchange), Arc::from);
            let routing_key = redirect.queue.unwrap_or(message.routing_key());
            message.with(exchange, routing_key, headers.as_bytes()).map_err(|(reason, detail)| {
                UnmappableRow { message: Box::new((&message).into()), ..UnmappableRow::new(reason, detail) }
            })
        });
        labeled.map_err(|row| self.label_unmappable(row, redirect))
    }

    /// Adds the replay header and the redirection to the message that the quarantine stores. The
    /// `replay` command uses the header to find that message.
    fn label_unmappable(&self, mut row: UnmappableRow, redirect: Redirect<'_>) -> UnmappableRow {
        row.message.headers.push((REPLAY.into(), self.properties.flag().owned()));
        if redirect.queue.is_some() {
            let route = [
                (EXCHANGE, row.message.exchange.as_deref()),
                (ROUTING_KEY, row.message.routing_key.as_deref()),
            ];
            let headers = route.map(|(name, value)| Some((name.into(), HeaderValue::Text(value?.into()))));
            row.message.headers.extend(headers.into_iter().flatten());
        }
        if let Some(exchange) = redirect.exchange {
            row.message.exchange = Some(exchange.into());
        }
        if let Some(queue) = redirect.queue {
            row.message.routing_key = Some(queue.into());
        }
        row
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mapping::{ExtraRoute, Settings};
    use crate::message::Reason;
    use crate::pgoutput::Lsn;

    const POSITION: Position = Position { commit_lsn: Lsn(9), index: 3 };

    fn replay(settings: Settings, columns: &str, exchange: &str) -> Result<Mapped, UnmappableRow> {
        let text = format!(
            r#"{{"slot": "p", "table": ["postrider", "outbox"], "columns": [{columns}], "exchange": {exchange}}}"#
        );
        Mapping::new(settings).replay(serde_json::from_str(&text).unwrap(), POSITION).result
    }

    const KEY: &str = r#"["id", 2950, "E-1"], ["aggregate_type", 25, "order"], ["aggregate_id", 25, "42"],
        ["event_type", 25, "placed"]"#;

    #[test]
    fn a_replay_keeps_the_event_and_adds_its_header() {
        let columns = format!(r#"{KEY}, ["payload", 17, "\\x00ff"], ["aggregate_seq", 20, "7"]"#);
        let Mapped { message, aggregate, .. } = replay(Settings::default(), &columns, "null").unwrap();
        assert_eq!(aggregate.parts(), ("order", "42"));
        assert_eq!(
            (message.message_id(), &*message.exchange, message.position),
            ("E-1", "postrider", POSITION)
        );
        assert_eq!((message.body(), message.content_type()), (&[0, 255][..], "application/octet-stream"));
        assert!(message.headers().any(|header| header == ("aggregate_seq", HeaderValue::Long(7))));
        assert!(message.headers().any(|header| header == ("postrider_replay", HeaderValue::Bool(true))));
        let elsewhere = replay(Settings::default(), &columns, "\"audit\"").unwrap();
        assert_eq!(
            (&*elsewhere.message.exchange, elsewhere.aggregate.parts()),
            ("audit", ("audit:order", "42"))
        );
    }

    #[test]
    fn a_replay_to_a_queue_names_the_original_route_even_if_it_is_invalid() {
        let to_queue = r#""", "queue": "billing""#;
        let message = replay(Settings::default(), &format!(r#"{KEY}, ["payload", 114, "{{}}"]"#), to_queue)
            .unwrap()
            .message;
        let invalid = format!(r#"{KEY}, ["payload", 114, "{{}}"], ["headers", 114, "[]"]"#);
        let stored = replay(Settings::default(), &invalid, to_queue).unwrap_err().message;
        for (name, value) in [(EXCHANGE, "postrider"), (ROUTING_KEY, "order.placed")] {
            assert!(
                message.headers().any(|header| header == (name, HeaderValue::Text(value))),
                "{message:?}"
            );
            assert!(stored.headers.contains(&(name.into(), HeaderValue::Text(value.into()))), "{stored:?}");
        }
    }

    fn with_extra_route() -> Settings {
        let route = ExtraRoute { events: Vec::new(), instead: false, mapping: Settings::default() };
        Settings { further: vec![route], ..Settings::default() }
    }

    fn is_marked(row: &UnmappableRow) -> bool {
        row.message.headers.iter().any(|(name, _)| &**name == REPLAY)
    }

    #[test]
    fn an_invalid_replay_is_unmappable() {
        let row = replay(with_extra_route(), KEY, "null").unwrap_err();
        assert_eq!((row.reason, &*row.detail), (Reason::MissingColumn, "the table has no column payload"));
        assert!(is_marked(&row) && is_marked(row.further[0].as_ref().unwrap_err()), "{row:?}");
        assert_eq!(row.aggregate.unwrap().parts(), ("order", "42"));
    }

    #[test]
    fn an_invalid_replay_to_another_exchange_stays_apart_from_live_events() {
        let complete = format!(r#"{KEY}, ["payload", 114, "{{}}"]"#);
        for (columns, exchange, reason) in
            [(KEY, "audit", Reason::MissingColumn), (&complete, &"x".repeat(256), Reason::ShortString)]
        {
            let row = replay(with_extra_route(), columns, &format!("{exchange:?}")).unwrap_err();
            assert_eq!((row.reason, row.message.exchange.as_deref()), (reason, Some(exchange)));
            assert!(is_marked(&row) && row.further.is_empty(), "{row:?}");
            assert_eq!(row.aggregate.unwrap().parts(), (&*format!("{exchange}:order"), "42"));
        }
    }
}
