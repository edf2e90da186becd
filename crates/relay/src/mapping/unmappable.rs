//! Builds what the quarantine stores for a row that cannot be mapped.

use crate::message::{
    HeaderTable, OversizedTarget, ReservedEntries, StoredMessage, owned_headers, read_headers,
};
use crate::outbox::{Cell, Row, Timestamp};
use crate::pgoutput::Position;

use super::envelope::EncodedBody;
use super::shape::Properties;
use super::{Event, Mapping, default_content_type, oversized};

impl Mapping {
    /// Builds as many parts of the message as possible, ignoring size limits, and attaches the row's columns.
    pub(super) fn salvage(
        &self,
        row: &Row<'_>,
        generated_id: Option<&str>,
        position: Position,
    ) -> StoredMessage {
        let text = |cell: Cell<'_>| cell.text().ok().flatten().map(Box::<str>::from);
        let occurred_at = row.occurred_at.parse::<Timestamp>("timestamp").ok().flatten();
        let id = generated_id.or_else(|| row.id.text().ok().flatten());
        let without_headers = row.without_headers();
        let mut event = Event::new(&without_headers, id, occurred_at);
        let position_text = self.uses_position.then(|| position.to_string());
        event.position = position_text.as_deref();
        let mut type_name = String::new();
        if let Ok(event_type) = row.event_type.required() {
            event.type_name = self.properties.type_name(&event, event_type, &mut type_name).ok();
        }
        let required = [row.aggregate_type, row.aggregate_id, row.event_type];
        let routable = required.into_iter().all(|cell| cell.required().is_ok());
        let mut headers = self.new_headers(row, HeaderTable::default());
        // Headers that cannot be built are omitted. The caller already has the error.
        let _ = self.add_headers(&event, &mut headers);
        if let Ok(Some(json)) = row.headers.decoded_text() {
            headers.add_row_leniently(&json);
        }
        let content_type =
            row.content_type.text().ok().flatten().unwrap_or_else(|| default_content_type(row.payload.kind));
        let wrapped = if routable {
            self.encoder.encode(&event, content_type, &mut headers, usize::MAX).ok()
        } else {
            None
        };
        let mut is_complete = wrapped.is_some() || self.encoder.is_payload();
        let (body, content_type) = match wrapped {
            Some(EncodedBody::Envelope(body, content_type)) => (Some(body), content_type),
            Some(EncodedBody::Payload) | None => {
                (self.properties.body(row.payload, usize::MAX).ok(), content_type)
            }
        };
        is_complete &= self.properties.add_headers(&event, &mut headers).is_ok();
        let oversized = oversized::describe(row);
        is_complete &=
            oversized.iter().flat_map(|row| &row.values).all(|value| value.target != OversizedTarget::Row);
        let Properties { message_id, event_type, correlation_id } =
            self.properties.render(&event).unwrap_or_default();
        let (reply_to, content_encoding) =
            (self.properties.reply_to(&event), self.properties.content_encoding(&event));
        is_complete &= reply_to.is_ok() && content_encoding.is_ok();
        let (reply_to, content_encoding) =
            (reply_to.unwrap_or_default(), content_encoding.unwrap_or_default());
        let reserved = ReservedEntries {
            outbox_id: id.filter(|id| message_id.as_ref().is_some_and(|custom| custom != id)),
            traceparent: self.kept_traceparent(row, &headers),
            priority: self.properties.priority(&event).unwrap_or_default(),
            expiration_ms: self.properties.expiration_ms(&event).unwrap_or_default(),
            reply_to: reply_to.as_deref(),
            content_encoding: content_encoding.as_deref(),
        };
        let mut routing_key = String::new();
        let routed = routable && self.destination.routing_key(&event, &mut routing_key).is_ok();
        StoredMessage {
            exchange: self.destination.exchange(&event).ok(),
            routing_key: self
                .destination
                .row_overrides
                .then_some(row.routing_key)
                .and_then(text)
                .or_else(|| routed.then(|| routing_key.into())),
            message_id: message_id.map(Box::from).or_else(|| id.map(Box::from)),
            event_type: event_type.map(Box::from).or_else(|| text(row.event_type)),
            correlation_id: if self.properties.has_custom_correlation_id() {
                correlation_id.map(Box::from)
            } else {
                text(row.correlation_id)
            },
            // If the envelope, its headers, `reply_to` or `content_encoding` could not be built, the missing content
            // type stops a retry from sending the payload without them.
            content_type: is_complete
                .then(|| self.properties.content_type.as_deref().unwrap_or(content_type).into()),
            timestamp_s: occurred_at.and_then(Timestamp::amqp),
            headers: [owned_headers(read_headers(headers.all.as_bytes())), reserved.encode()].concat(),
            bad_headers: headers.bad,
            body: body.map(|body| body.sharing(row.frame).into_bytes()),
            row: Some(row.to_json().into()),
            further: Vec::new(),
            oversized,
        }
    }
}
