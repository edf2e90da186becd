//! Builds a message from an outbox row.
//!
//! A bad row is never dropped and never stops the relay: it becomes an [`UnmappableRow`], whose error text
//! contains no column values. A message copies its data out of the frame, except for a large body that is nearly all of it.

mod change;
#[cfg(test)]
mod corpus;
mod destination;
mod due;
mod envelope;
mod extra_headers;
mod extra_routes;
mod json_writer;
mod logical;
mod oversized;
mod placeholders;
mod replay;
mod row_filter;
mod settings;
mod shape;
mod template;
mod unmappable;

use std::cell::RefCell;

use bytes::Bytes;

use crate::marking::KeyColumns;
use crate::message::{
    AGGREGATE_ID, AGGREGATE_SEQ, AGGREGATE_TYPE, AggregateKey, CAUSATION_ID, EVENT_VERSION, FirstError,
    HeaderTable, HeaderValue, Headers, MappingError, Message, OCCURRED_AT, PAYLOAD_NULL, Parts, Reason,
    StoredMessage, TRACEPARENT, short_string,
};
use crate::outbox::{ColumnType, Layout, RelationName, Role, Row, Timestamp};
use crate::pgoutput::{Position, Value};

use destination::Destination;
use envelope::{BodyEncoder, EncodedBody};
use extra_routes::Route;
use shape::{Properties, PropertyTemplates};

pub use change::{Ignored, Item, Mapper};
pub use envelope::Format;
pub(crate) use extra_routes::RouteResult;
pub use placeholders::{PAYLOAD, ROW_HEADERS, TYPE_NAME, known_names};
pub(crate) use replay::ReplayOrigin;
pub use row_filter::RowFilter;
pub use settings::{ExtraRoute, Settings, TableRoute};
pub use shape::{HeaderKind, HeaderTemplate, HeaderTemplateError, Shape};
pub use template::{Template, TemplateError};

/// Everything that the mapper has found out about one event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventRow {
    /// The messages, or why they cannot be built.
    pub result: Result<Mapped, UnmappableRow>,
    /// The due time of a scheduled event, in microseconds since the Unix epoch. `i64::MAX` is `infinity`.
    pub due_us: Option<i64>,
    /// When the row of a scheduled event was inserted, if the outbox records that.
    pub(crate) inserted_us: Option<i64>,
    /// The row has a due time without an offset, which may be a local time.
    pub(crate) due_lacks_offset: bool,
    /// Set if the event is replayed.
    pub(crate) replay: Option<ReplayOrigin>,
    /// The event's type, if `message.type_names` is set but does not list it.
    pub unlisted_type: Option<Box<str>>,
    /// The row was read from its table some time after its commit.
    pub(crate) is_copy: bool,
    /// The JSON of the row's [`RowKey`](crate::marking::RowKey), if the mapper knows the key of its table.
    pub row_key: Option<Box<str>>,
}

impl From<UnmappableRow> for EventRow {
    fn from(row: UnmappableRow) -> Self {
        Self {
            result: Err(row),
            due_us: None,
            inserted_us: None,
            due_lacks_offset: false,
            replay: None,
            unlisted_type: None,
            is_copy: false,
            row_key: None,
        }
    }
}

/// A successfully mapped event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mapped {
    /// The message.
    pub message: Message,
    /// The aggregate it belongs to.
    pub aggregate: AggregateKey,
    /// The reserved names that were dropped from the row's headers.
    pub(crate) dropped_headers: Vec<Box<str>>,
    /// The results of the extra routes, in reverse order.
    pub further: Vec<Result<Message, UnmappableRow>>,
}

/// An event for which no valid message can be built.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnmappableRow {
    /// The kind of failure.
    pub reason: Reason,
    /// The error text. It contains names and sizes, but no values.
    pub detail: String,
    /// The event's aggregate, or `None` if the row has no readable one.
    pub aggregate: Option<AggregateKey>,
    /// The parts of the message that could be built.
    pub message: Box<StoredMessage>,
    /// The results of the extra routes, in reverse order.
    pub further: Vec<Result<Message, UnmappableRow>>,
}

impl UnmappableRow {
    /// A failure for which neither the aggregate nor any part of the message is known.
    pub(crate) fn new(reason: Reason, detail: String) -> Self {
        Self { reason, detail, aggregate: None, message: Box::default(), further: Vec::new() }
    }
}

/// Larger [`Scratch`] buffers are freed, so that one large row does not hold memory indefinitely.
const SCRATCH_BYTES_MAX: usize = 64 << 10;

/// The mapping settings with their templates resolved.
#[derive(Debug)]
pub(crate) struct Mapping {
    pub(crate) settings: Settings,
    destination: Destination,
    encoder: BodyEncoder,
    pub(crate) properties: PropertyTemplates,
    extra_routes: Vec<Route>,
    /// See [`Settings::renamed_roles`].
    renamed_roles: Vec<Role>,
    /// Whether any template uses `{position}`.
    uses_position: bool,
    /// `<system identifier>/<timeline>`, the prefix of generated ids.
    id_prefix: Box<str>,
    /// When the open transaction was committed.
    committed_us: i64,
    /// When the open transaction was read, if it has a replication origin. Its commit time can then be far too early.
    origin_read_us: Option<i64>,
    /// The rows of the open transaction are copies that a backfill has read from the table.
    is_backfill: bool,
    /// Whether the trace context is kept with a message that has no header for it.
    keeps_traceparents: bool,
    /// The keys of the tables whose rows are marked.
    keys: Vec<KeyColumns>,
    scratch: RefCell<Scratch>,
}

/// Buffers that are reused from one message to the next.
#[derive(Debug, Default)]
struct Scratch {
    headers: HeaderTable,
    routing_key: String,
    block: Vec<u8>,
}

/// A row and the values derived from it, as input for templates.
#[derive(Clone, Copy)]
pub(crate) struct Event<'a> {
    row: &'a Row<'a>,
    /// The id from the row, or a generated one.
    id: Option<&'a str>,
    occurred_at: Option<Timestamp>,
    /// The value of `{type_name}`, once it has been computed.
    type_name: Option<&'a str>,
    /// The value of `{position}`, if any template uses it.
    position: Option<&'a str>,
    /// The payload as JSON. Set only for the body template.
    payload: Option<&'a str>,
    /// The payload as text, with `bytea` in Base64. Set only for the body template.
    payload_text: Option<&'a str>,
    /// The value of `{row_headers}`. Set only for the body template.
    row_headers: Option<&'a str>,
}

impl<'a> Event<'a> {
    fn new(row: &'a Row<'a>, id: Option<&'a str>, occurred_at: Option<Timestamp>) -> Event<'a> {
        Event {
            row,
            id,
            occurred_at,
            type_name: None,
            position: None,
            payload: None,
            payload_text: None,
            row_headers: None,
        }
    }
}

impl Mapping {
    /// # Panics
    /// If a template uses a placeholder that is not in [`known_names`]. The configuration loader checks this.
    pub(crate) fn new(settings: Settings) -> Mapping {
        let extras = &settings.extras;
        let uses_position = settings.templates().any(|(template, _)| template.uses(placeholders::POSITION));
        Mapping {
            destination: Destination::new(&settings),
            encoder: BodyEncoder::new(&settings.format, settings.shape.content_type.as_deref(), extras),
            properties: PropertyTemplates::new(&settings.shape, extras),
            extra_routes: settings.further.iter().map(Route::new).collect(),
            renamed_roles: settings.renamed_roles().collect(),
            uses_position,
            id_prefix: "0/0".into(),
            committed_us: 0,
            origin_read_us: None,
            is_backfill: false,
            keeps_traceparents: false,
            keys: Vec::new(),
            scratch: RefCell::default(),
            settings,
        }
    }

    /// Sets the prefix of generated message ids.
    pub(crate) fn set_server_identity(&mut self, system_identifier: &str, timeline: u32) {
        self.id_prefix = format!("{system_identifier}/{timeline}").into();
        for route in &mut self.extra_routes {
            route.mapping.set_server_identity(system_identifier, timeline);
        }
    }

    /// See [`crate::Relay::follow_tables`].
    pub(crate) fn follow_routes(&mut self, routes: &[TableRoute]) {
        self.destination.set_table_routes(&self.settings, routes);
        for route in &mut self.extra_routes {
            route.mapping.follow_routes(routes);
        }
    }

    fn keep_traceparents(&mut self) {
        self.keeps_traceparents = !self.properties.own_headers;
        for route in &mut self.extra_routes {
            route.mapping.keep_traceparents();
        }
    }

    /// Returns the headers with which the mapping of `row` starts. `all` is an empty table.
    fn new_headers(&self, row: &Row<'_>, all: HeaderTable) -> Headers {
        // A preset may read the trace context from an extra column.
        let extras = (0..self.settings.extras.len()).map(|number| row.extra(number));
        let mut columns = extras.filter(|cell| cell.name() == TRACEPARENT).chain([row.traceparent]);
        Headers {
            all,
            only_flat: self.properties.flat_headers,
            accepts_traceparent: columns.all(|cell| matches!(cell.text(), Ok(None | Some("")))),
            // 1 is the default of the column and of `emit`.
            unset_columns: [
                matches!(row.event_version.text(), Ok(None | Some("1"))).then_some(EVENT_VERSION),
                matches!(row.causation_id.text(), Ok(None | Some(""))).then_some(CAUSATION_ID),
            ],
            ..Headers::default()
        }
    }

    /// See [`Message::kept_traceparent`].
    fn kept_traceparent<'a>(&self, row: &Row<'a>, headers: &'a Headers) -> Option<&'a str> {
        if let Some(traceparent) = &headers.traceparent {
            return Some(traceparent);
        }
        let text = self.keeps_traceparents.then(|| row.traceparent.text())?.ok()??;
        short_string("traceparent", text).ok()
    }

    /// Sets the commit time of the following rows, in microseconds since the Unix epoch.
    pub(crate) fn set_commit_time(&mut self, unix_us: i64) {
        (self.committed_us, self.origin_read_us, self.is_backfill) = (unix_us, None, false);
        for route in &mut self.extra_routes {
            route.mapping.set_commit_time(unix_us);
        }
    }

    /// Returns the type of the last event if the `type_names` of any of its routes lacked it.
    fn take_unlisted_type(&self) -> Option<Box<str>> {
        let own = self.properties.unlisted_type.take();
        self.extra_routes.iter().map(|route| route.mapping.take_unlisted_type()).fold(own, Option::or)
    }

    fn key_columns(&self, layout: &Layout) -> Option<&KeyColumns> {
        self.keys.iter().find(|columns| columns.relation == layout.table)
    }

    /// Locates the configured columns in a row that has no relation message. `columns` are names with type OIDs.
    fn layout<'a>(&self, table: RelationName, columns: impl Iterator<Item = (&'a str, u32)>) -> Layout {
        let kind = |oid| ColumnType::built_in(oid).unwrap_or(ColumnType::Text);
        let present: Vec<_> = columns.map(|(name, oid)| (name.as_bytes(), kind(oid))).collect();
        Layout::new(table, &present, &self.settings.columns, &self.settings.extras)
    }

    /// Maps one row of an outbox table. `is_copy` says that it was read from the table some time after its commit.
    fn map_row(&self, layout: &Layout, values: &[Value<'_>], position: Position, is_copy: bool) -> EventRow {
        self.map_row_of(None, layout, values, position, is_copy)
    }

    /// Like [`Self::map_row`], for values that are borrowed from `frame`.
    fn map_row_of(
        &self,
        frame: Option<&Bytes>,
        layout: &Layout,
        values: &[Value<'_>],
        position: Position,
        is_copy: bool,
    ) -> EventRow {
        layout.with_row_of(frame, values, |row| {
            let (due, too_large) = (self.due(row, is_copy), oversized::refusal(row));
            let refusal = due.as_ref().err().or(too_large.as_ref());
            let result = if self.extra_routes.is_empty() {
                self.map_one_route(row, position, refusal)
            } else {
                self.map_all_routes(row, position, refusal)
            };
            let due_us = due.unwrap_or_default();
            EventRow {
                result,
                due_us,
                inserted_us: due_us.and_then(|_| self.inserted_us(row)),
                due_lacks_offset: self.due_lacks_offset(row),
                replay: None,
                unlisted_type: self.take_unlisted_type(),
                is_copy,
                row_key: None,
            }
        })
    }

    /// With a `refusal`, the row is unmappable for that reason.
    fn map_one_route(
        &self,
        row: &Row<'_>,
        position: Position,
        refusal: Option<&MappingError>,
    ) -> Result<Mapped, UnmappableRow> {
        let generated_id = row.id.is_unmapped().then(|| format!("{}/{position}", self.id_prefix));
        let unmappable = |(reason, detail), aggregate| UnmappableRow {
            reason,
            detail,
            aggregate,
            message: Box::new(self.salvage(row, generated_id.as_deref(), position)),
            further: Vec::new(),
        };
        let aggregate = aggregate_key(row).map_err(|error| unmappable(error, None))?;
        match refusal.cloned().map_or_else(|| self.message(row, generated_id.as_deref(), position), Err) {
            Ok((message, dropped_headers)) => {
                Ok(Mapped { message, aggregate, dropped_headers, further: Vec::new() })
            }
            Err(error) => Err(unmappable(error, Some(aggregate))),
        }
    }

    /// Whether the row matches `outbox.only`. Several filters on one column are alternatives. If a filter column is missing
    /// the row matches, so that it is quarantined instead of silently skipped.
    pub(crate) fn matches_filters(&self, layout: &Layout, values: &[Value<'_>]) -> bool {
        let Settings { only, extras, .. } = &self.settings;
        only.is_empty()
            || layout.with_row(values, |row| {
                only.iter().all(|(number, _)| {
                    let mut alternatives =
                        only.iter().filter(|(other, _)| extras[*other].column == extras[*number].column);
                    alternatives.any(|(other, text)| row.extra(*other).matches_filter(text))
                })
            })
    }

    /// Returns the message and the reserved names that were dropped from the row's headers.
    fn message(
        &self,
        row: &Row<'_>,
        generated_id: Option<&str>,
        position: Position,
    ) -> Result<(Message, Vec<Box<str>>), MappingError> {
        // A logical message, which has no schema, may omit any optional field.
        let is_table_row = !row.table.schema.is_empty();
        for role in self.renamed_roles.iter().filter(|_| is_table_row) {
            row.get(*role).bytes()?;
        }
        let event_type = row.event_type.required()?;
        let occurred_at = row.occurred_at.parse("timestamp")?;
        let id = match generated_id {
            Some(id) => id,
            None => row.id.required()?,
        };
        let position_text = self.uses_position.then(|| position.to_string());
        let mut event = Event::new(row, Some(id), occurred_at);
        event.position = position_text.as_deref();
        let mut type_name = String::new();
        event.type_name = Some(self.properties.type_name(&event, event_type, &mut type_name)?);
        let mut scratch = self.scratch.take();
        let result = self.compose(&event, id, event_type, position, &mut scratch)?;
        if scratch.headers.capacity() + scratch.block.capacity() <= SCRATCH_BYTES_MAX {
            self.scratch.replace(scratch);
        }
        Ok(result)
    }

    /// Builds the headers, the body and the properties in `scratch`, and copies them into a message.
    fn compose(
        &self,
        event: &Event<'_>,
        message_id: &str,
        event_type: &str,
        position: Position,
        scratch: &mut Scratch,
    ) -> Result<(Message, Vec<Box<str>>), MappingError> {
        let row = event.row;
        let mut headers = self.new_headers(row, std::mem::take(&mut scratch.headers).emptied());
        self.add_headers(event, &mut headers)?;
        let from_row = optional_short_string("content type", row.content_type.text()?)?;
        let content_type = from_row.unwrap_or_else(|| default_content_type(row.payload.kind));
        if row.payload.kind != ColumnType::Bytes {
            // A SQL_ASCII database accepts any bytes, but the content type promises UTF-8 to consumers.
            row.payload.utf8()?;
        }
        let max = self.settings.message_bytes_max;
        let (body, content_type) = match self.encoder.encode(event, content_type, &mut headers, max)? {
            EncodedBody::Payload => (self.properties.body(row.payload, max)?, content_type),
            EncodedBody::Envelope(body, content_type) => (body, content_type),
        };
        self.properties.add_headers(event, &mut headers)?;
        let Properties { message_id: custom_id, event_type: custom_type, correlation_id } =
            self.properties.render(event)?;
        let reply_to = self.properties.reply_to(event)?;
        let content_encoding = self.properties.content_encoding(event)?;
        let exchange = self.destination.exchange(event)?;
        scratch.routing_key.clear();
        self.destination.routing_key(event, &mut scratch.routing_key)?;
        let parts = Parts {
            position,
            exchange,
            routing_key: &scratch.routing_key,
            message_id: custom_id.as_deref().unwrap_or(message_id),
            outbox_id: event.id.filter(|id| custom_id.as_ref().is_some_and(|custom| custom != id)),
            traceparent: self.kept_traceparent(row, &headers),
            event_type: custom_type.as_deref().unwrap_or(event_type),
            correlation_id: if self.properties.has_custom_correlation_id() {
                correlation_id.as_deref()
            } else {
                row.correlation_id.text()?
            },
            content_type: self.properties.content_type.as_deref().unwrap_or(content_type),
            content_encoding: content_encoding.as_deref(),
            reply_to: reply_to.as_deref(),
            timestamp_s: event.occurred_at.and_then(Timestamp::amqp),
            priority: self.properties.priority(event)?,
            expiration_ms: self.properties.expiration_ms(event)?,
            headers: headers.all.as_bytes(),
            body: body.sharing(row.frame),
        };
        let message = Message::new(parts, &mut scratch.block)?;
        scratch.headers = headers.all;
        Ok((message, headers.dropped))
    }

    /// Adds the standard headers, the row's headers and those from extra columns. It continues after an
    /// error, so that the quarantine keeps as much as possible, and returns the first error.
    fn add_headers(&self, event: &Event<'_>, headers: &mut Headers) -> Result<(), MappingError> {
        let row = event.row;
        let standard =
            if self.properties.own_headers { standard_headers(event, &mut headers.all) } else { Ok(()) };
        let from_row =
            row.headers.decoded_text().and_then(|json| json.map_or(Ok(()), |json| headers.add_row(&json)));
        let from_columns = extra_headers::add(&self.settings.extras, row, headers);
        standard.and(from_row).and(from_columns)
    }
}

fn standard_headers(event: &Event<'_>, all: &mut HeaderTable) -> Result<(), MappingError> {
    let (row, mut first) = (event.row, FirstError::default());
    all.push(AGGREGATE_TYPE, HeaderValue::Text(first.take(row.aggregate_type.text()).unwrap_or_default()));
    all.push(AGGREGATE_ID, HeaderValue::Text(first.take(row.aggregate_id.text()).unwrap_or_default()));
    if let Some(version) = first.take(row.event_version.parse("32-bit integer")) {
        all.push(EVENT_VERSION, HeaderValue::Int(version));
    }
    if let Some(seq) = first.take(row.aggregate_seq.parse("64-bit integer")) {
        all.push(AGGREGATE_SEQ, HeaderValue::Long(seq));
    }
    if let Some(causation_id) = first.take(row.causation_id.text()) {
        all.push(CAUSATION_ID, HeaderValue::Text(causation_id));
    }
    if let Some(occurred_at) = event.occurred_at.and_then(Timestamp::rfc3339) {
        all.push(OCCURRED_AT, HeaderValue::Text(&occurred_at));
    }
    if let Some(traceparent) = first.take(row.traceparent.text()) {
        all.push(TRACEPARENT, HeaderValue::Text(traceparent));
    }
    if first.take(row.payload.bytes().map(|bytes| Some(bytes.is_none()))) == Some(true) {
        all.push(PAYLOAD_NULL, HeaderValue::Bool(true));
    }
    first.finish()
}

fn default_content_type(payload: ColumnType) -> &'static str {
    match payload {
        ColumnType::Json => "application/json",
        ColumnType::Bytes => "application/octet-stream",
        ColumnType::Text | ColumnType::Int | ColumnType::Bool => "text/plain; charset=utf-8",
    }
}

fn aggregate_key(row: &Row<'_>) -> Result<AggregateKey, MappingError> {
    Ok(AggregateKey::new(row.aggregate_type.required()?, row.aggregate_id.required()?))
}

fn optional_short_string<'a>(what: &str, text: Option<&'a str>) -> Result<Option<&'a str>, MappingError> {
    text.map(|text| short_string(what, text)).transpose()
}

#[cfg(test)]
mod tests;
