//! From an outbox row that is no message to what the quarantine keeps of it.

use crate::body::Body;
use crate::draft::{StoredMessage, owned};
use crate::headers::Headers;
use crate::lsn::Position;
use crate::relation::RelationName;
use crate::row::{Cell, Row};
use crate::table::read;
use crate::timestamp::Timestamp;

use super::envelope::Wrapped;
use super::shape::Properties;
use super::{Event, Mapping, content_type};

impl Mapping {
    /// What can be made of a row that is no message: each part as it is, whatever its size, and the row beside it.
    pub(super) fn draft(
        &self,
        row: &Row<'_>,
        table: &RelationName,
        made_id: Option<&str>,
        position: Position,
    ) -> StoredMessage {
        let text = |cell: Cell<'_>| cell.text().ok().flatten().map(Box::<str>::from);
        let occurred_at = row.occurred_at.parse::<Timestamp>("timestamp").ok().flatten();
        let id = made_id.or_else(|| row.id.text().ok().flatten());
        let without_its_own = row.without_headers();
        let mut event = Event::new(&without_its_own, table, id, occurred_at);
        let place = self.names_position.then(|| position.to_string());
        event.position = place.as_deref();
        let mut type_name = String::new();
        if let Ok(event_type) = row.event_type.required() {
            event.type_name = self.shaping.type_name(&event, event_type, &mut type_name).ok();
        }
        let named = [row.aggregate_type, row.aggregate_id, row.event_type];
        let routable = named.into_iter().all(|cell| cell.required().is_ok());
        let mut headers = Headers { only_flat: self.shaping.flat_headers, ..Headers::default() };
        // A part that cannot be made is not there.
        let _ = self.add_headers(&event, &mut headers);
        if let Ok(Some(json)) = row.headers.text() {
            headers.add_row_in_part(json);
        }
        let content_type =
            row.content_type.text().ok().flatten().unwrap_or_else(|| content_type(row.payload.kind));
        let wrapped = if routable {
            self.wrapping.wrap(&event, content_type, &mut headers, usize::MAX).ok()
        } else {
            None
        };
        let mut is_whole = wrapped.is_some() || self.wrapping.is_payload();
        let (body, content_type) = match wrapped {
            Some(Wrapped::In(body, content_type)) => (Some(body), content_type),
            Some(Wrapped::Not) | None => (self.shaping.body(row.payload, usize::MAX).ok(), content_type),
        };
        is_whole &= self.shaping.add_headers(&event, &mut headers.all).is_ok();
        let Properties { message_id, event_type, correlation_id } =
            self.shaping.properties(&event).unwrap_or_default();
        let mut routing_key = String::new();
        let routed = routable && self.address.routing_key(&event, &mut routing_key).is_ok();
        StoredMessage {
            exchange: self.address.exchange(&event).ok(),
            routing_key: Some(row.routing_key)
                .filter(|_| self.address.asks_row)
                .and_then(text)
                .or_else(|| routed.then(|| routing_key.into())),
            message_id: message_id.map(Box::from).or_else(|| id.map(Box::from)),
            event_type: event_type.map(Box::from).or_else(|| text(row.event_type)),
            correlation_id: if self.shaping.correlates() {
                correlation_id.map(Box::from)
            } else {
                text(row.correlation_id)
            },
            // A payload without what belongs around it is kept, and is no message until somebody says what it is.
            content_type: is_whole
                .then(|| self.shaping.content_type.as_deref().unwrap_or(content_type).into()),
            timestamp_s: occurred_at.and_then(Timestamp::amqp),
            headers: owned(read(headers.all.as_bytes())),
            bad_headers: headers.bad,
            body: body.map(Body::into_bytes),
            row: Some(row.to_json().into()),
            further: Vec::new(),
        }
    }
}
