//! From an outbox row to a complete message, or to the reason why there is none.
//!
//! A row is never dropped and never fatal, and no part of a payload or a value gets into a
//! refusal's text. What a message keeps is copied out of the frame, once: a slice of it would pin
//! the whole block that was read from the network.

mod address;
mod draft;
mod envelope;
mod extras;
mod further;
mod logical;
mod names;
mod replay;
mod settings;
mod shape;

use std::cell::RefCell;

use crate::columns::Role;
use crate::decode::Value;
use crate::draft::StoredMessage;
use crate::header_value::HeaderValue;
use crate::headers::{
    AGGREGATE_ID, AGGREGATE_SEQ, AGGREGATE_TYPE, CAUSATION_ID, EVENT_VERSION, Headers, OCCURRED_AT,
    PAYLOAD_NULL, TRACEPARENT,
};
use crate::key::AggregateKey;
use crate::kind::Kind;
use crate::limits::fitting;
use crate::lsn::Position;
use crate::message::{Message, Parts};
use crate::reason::{First, Reason, Refusal};
use crate::relation::{Layout, RelationName};
use crate::row::Row;
use crate::table::Table;
use crate::timestamp::Timestamp;

use address::Address;
use envelope::Wrapped;
use further::Route;
use shape::{Properties, Shaping};

pub use envelope::Format;
pub(crate) use further::Part;
pub use names::{PAYLOAD, TYPE_NAME, known_names};
pub use settings::{ExtraRoute, Settings, TableRoute};
pub use shape::{HeaderKind, HeaderTemplate, HeaderTemplateError, Shape};

/// An event that became a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mapped {
    /// The message.
    pub message: Message,
    /// The aggregate it belongs to.
    pub aggregate: AggregateKey,
    /// The names of the row's headers that were left out because they are ours; mostly empty.
    pub dropped_headers: Vec<Box<str>>,
    /// What further routes make of it, the next one last.
    pub further: Vec<Result<Message, UnmappableRow>>,
}

/// An event that cannot become a message as it stands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnmappableRow {
    /// Why.
    pub reason: Reason,
    /// What exactly, for logs: names and sizes, never a value.
    pub detail: String,
    /// The aggregate it belongs to; without one it stands for itself.
    pub aggregate: Option<AggregateKey>,
    /// What could be made of it.
    pub draft: Box<StoredMessage>,
    /// What further routes make of it, the next one last.
    pub further: Vec<Result<Message, UnmappableRow>>,
}

/// So much of [`Scratch`] stays for the next message.
const SCRATCH_BYTES_MAX: usize = 64 << 10;

/// The settings made ready for use.
#[derive(Debug)]
pub(crate) struct Mapping {
    pub(crate) settings: Settings,
    address: Address,
    wrapping: envelope::Wrapping,
    shaping: Shaping,
    further: Vec<Route>,
    /// Parts of an event that may be missing, but have columns that somebody has named.
    named: Vec<Role>,
    /// Whether some template has `{position}`.
    names_position: bool,
    /// The system identifier and the timeline: the beginning of ids that are made from positions.
    origin: Box<str>,
    /// When the open transaction was committed.
    committed_us: i64,
    scratch: RefCell<Scratch>,
}

/// Memory in which one message after the other is put together.
#[derive(Debug, Default)]
struct Scratch {
    headers: Table,
    routing_key: String,
    block: Vec<u8>,
}

/// What is known of a row besides its cells.
#[derive(Clone, Copy)]
pub(crate) struct Event<'a> {
    row: &'a Row<'a>,
    table: &'a RelationName,
    /// The event's id, which may be made from its position.
    id: Option<&'a str>,
    occurred_at: Option<Timestamp>,
    /// What consumers call the event's type; `None` while that is being found out.
    type_name: Option<&'a str>,
    /// Where it stands in the log; only where a template may ask for it.
    position: Option<&'a str>,
    /// The payload as JSON; only in the template of a body.
    payload: Option<&'a str>,
    /// Its text, bytes as Base64; only there.
    payload_text: Option<&'a str>,
}

impl<'a> Event<'a> {
    fn new(
        row: &'a Row<'a>,
        table: &'a RelationName,
        id: Option<&'a str>,
        occurred_at: Option<Timestamp>,
    ) -> Event<'a> {
        Event {
            row,
            table,
            id,
            occurred_at,
            type_name: None,
            position: None,
            payload: None,
            payload_text: None,
        }
    }
}

impl Mapping {
    /// # Panics
    /// On a template with a placeholder that is none of [`known_names`]: whoever reads the configuration sees to it.
    pub(crate) fn new(settings: Settings) -> Mapping {
        let extras = &settings.extras;
        let mut names = settings.templates().flat_map(|(template, _)| template.fields());
        let names_position = names.any(|name| &**name == names::POSITION);
        drop(names);
        Mapping {
            address: Address::new(&settings),
            wrapping: envelope::Wrapping::new(
                &settings.format,
                settings.shape.content_type.as_deref(),
                extras,
            ),
            shaping: Shaping::new(&settings.shape, extras),
            further: settings.further.iter().map(Route::new).collect(),
            named: settings.named().collect(),
            names_position,
            origin: "0/0".into(),
            committed_us: 0,
            scratch: RefCell::default(),
            settings,
        }
    }

    /// Ids that are made from positions begin with this from now on.
    pub(crate) fn set_server_identity(&mut self, system_identifier: &str, timeline: u32) {
        self.origin = format!("{system_identifier}/{timeline}").into();
        for route in &mut self.further {
            route.mapping.set_server_identity(system_identifier, timeline);
        }
    }

    /// The rows that follow were committed at this time, in microseconds since the Unix epoch.
    pub(crate) fn set_commit_time(&mut self, unix_us: i64) {
        self.committed_us = unix_us;
        for route in &mut self.further {
            route.mapping.set_commit_time(unix_us);
        }
    }

    /// Maps one row of an outbox table.
    pub(crate) fn map(
        &self,
        layout: &Layout,
        values: &[Value<'_>],
        position: Position,
    ) -> Result<Mapped, UnmappableRow> {
        layout.with_row(values, |row| {
            if self.further.is_empty() {
                self.map_alone(row, &layout.table, position)
            } else {
                self.map_by_all(row, &layout.table, position)
            }
        })
    }

    fn map_alone(
        &self,
        row: &Row<'_>,
        table: &RelationName,
        position: Position,
    ) -> Result<Mapped, UnmappableRow> {
        let made = row.id.is_unnamed().then(|| format!("{}/{position}", self.origin));
        let refused = |(reason, detail), aggregate| UnmappableRow {
            reason,
            detail,
            aggregate,
            draft: Box::new(self.draft(row, table, made.as_deref(), position)),
            further: Vec::new(),
        };
        let (aggregate_type, aggregate_id) = aggregate(row).map_err(|refusal| refused(refusal, None))?;
        let aggregate = AggregateKey::new(aggregate_type, aggregate_id);
        match self.message(row, table, made.as_deref(), position) {
            Ok((message, dropped_headers)) => {
                Ok(Mapped { message, aggregate, dropped_headers, further: Vec::new() })
            }
            Err(refusal) => Err(refused(refusal, Some(aggregate))),
        }
    }

    /// Whether the row is an event at all. Where the column is missing that says so it is taken for one, and refused.
    pub(crate) fn wants(&self, layout: &Layout, values: &[Value<'_>]) -> bool {
        let only = &self.settings.only;
        only.is_empty()
            || layout
                .with_row(values, |row| only.iter().all(|(number, text)| row.extra(*number).may_say(text)))
    }

    /// That the message is not to be sent later. What is no time is taken for a delay, of which zero is none; a second is
    /// none either, as columns of whole seconds are rounded, and clocks differ.
    fn is_due(&self, row: &Row<'_>) -> Result<(), Refusal> {
        let Some(cell) = self.settings.due.map(|number| row.extra(number)) else { return Ok(()) };
        let Some(text) = cell.text()?.filter(|text| !text.is_empty()) else { return Ok(()) };
        match text.parse() {
            Ok(Timestamp::At { unix_s, .. }) if unix_s <= self.committed_us.div_euclid(1_000_000) + 1 => {
                Ok(())
            }
            Err(_) if text.contains('0') && !text.contains(|digit| matches!(digit, '1'..='9')) => Ok(()),
            // Another word for the beginning of time.
            Ok(Timestamp::Infinite) if text.starts_with('-') => Ok(()),
            Ok(_) => Err((Reason::Scheduled, cell.bad("says that it is to be sent later").1)),
            Err(_) => Err((Reason::Scheduled, cell.bad("is a delay, or a time that cannot be read").1)),
        }
    }

    /// The message, and the names of the row's headers that it does not carry.
    fn message(
        &self,
        row: &Row<'_>,
        table: &RelationName,
        made_id: Option<&str>,
        position: Position,
    ) -> Result<(Message, Vec<Box<str>>), Refusal> {
        self.is_due(row)?;
        // A logical message, which is of no schema, has the members that it needs.
        let of_table = !table.schema.is_empty();
        for role in self.named.iter().filter(|_| of_table) {
            row.get(*role).bytes()?;
        }
        let event_type = row.event_type.required()?;
        let occurred_at = row.occurred_at.parse("timestamp")?;
        let id = match made_id {
            Some(id) => id,
            None => row.id.required()?,
        };
        let place = self.names_position.then(|| position.to_string());
        let mut event = Event::new(row, table, Some(id), occurred_at);
        event.position = place.as_deref();
        let mut type_name = String::new();
        event.type_name = Some(self.shaping.type_name(&event, event_type, &mut type_name)?);
        let mut scratch = self.scratch.take();
        let made = self.compose(&event, id, event_type, position, &mut scratch)?;
        // What one large row has needed is not kept.
        if scratch.headers.capacity() + scratch.block.capacity() <= SCRATCH_BYTES_MAX {
            self.scratch.replace(scratch);
        }
        Ok(made)
    }

    fn compose(
        &self,
        event: &Event<'_>,
        message_id: &str,
        event_type: &str,
        position: Position,
        scratch: &mut Scratch,
    ) -> Result<(Message, Vec<Box<str>>), Refusal> {
        let row = event.row;
        let mut headers = Headers {
            all: std::mem::take(&mut scratch.headers).emptied(),
            only_flat: self.shaping.flat_headers,
            ..Headers::default()
        };
        self.add_headers(event, &mut headers)?;
        let own = short("content type", row.content_type.text()?)?;
        let content_type = own.unwrap_or_else(|| content_type(row.payload.kind));
        if row.payload.kind != Kind::Bytes {
            // A database in SQL_ASCII takes any bytes; a consumer that is told JSON or UTF-8 does not.
            row.payload.utf8()?;
        }
        let max = self.settings.message_bytes_max;
        let (body, content_type) = match self.wrapping.wrap(event, content_type, &mut headers, max)? {
            Wrapped::Not => (self.shaping.body(row.payload, max)?, content_type),
            Wrapped::In(body, content_type) => (body, content_type),
        };
        self.shaping.add_headers(event, &mut headers.all)?;
        let Properties { message_id: made_id, event_type: made_type, correlation_id } =
            self.shaping.properties(event)?;
        let exchange = self.address.exchange(event)?;
        scratch.routing_key.clear();
        self.address.routing_key(event, &mut scratch.routing_key)?;
        let parts = Parts {
            position,
            exchange,
            routing_key: &scratch.routing_key,
            message_id: made_id.as_deref().unwrap_or(message_id),
            event_type: made_type.as_deref().unwrap_or(event_type),
            correlation_id: if self.shaping.correlates() {
                correlation_id.as_deref()
            } else {
                row.correlation_id.text()?
            },
            content_type: self.shaping.content_type.as_deref().unwrap_or(content_type),
            timestamp_s: event.occurred_at.and_then(Timestamp::amqp),
            headers: headers.all.as_bytes(),
            body,
        };
        let message = Message::new(parts, &mut scratch.block)?;
        scratch.headers = headers.all;
        Ok((message, headers.dropped))
    }

    /// The headers of the contract, unless the shape does without them, and the row's own. Of those that cannot be made
    /// the first is told; the others are there.
    fn add_headers(&self, event: &Event<'_>, headers: &mut Headers) -> Result<(), Refusal> {
        let row = event.row;
        let own = if self.shaping.own_headers { own_headers(event, &mut headers.all) } else { Ok(()) };
        let of_row = row.headers.text().and_then(|json| {
            json.map_or(Ok(()), |json| headers.add_row(json).map_err(|detail| (Reason::BadHeader, detail)))
        });
        let of_columns = extras::add(&self.settings.extras, row, headers);
        own.and(of_row).and(of_columns)
    }
}

fn own_headers(event: &Event<'_>, all: &mut Table) -> Result<(), Refusal> {
    let (row, mut first) = (event.row, First::default());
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
    if first.take(row.payload.bytes().map(|bytes| bytes.is_none().then_some(()))).is_some() {
        all.push(PAYLOAD_NULL, HeaderValue::Bool(true));
    }
    first.end()
}

fn content_type(payload: Kind) -> &'static str {
    match payload {
        Kind::Json => "application/json",
        Kind::Bytes => "application/octet-stream",
        Kind::Text | Kind::Int | Kind::Bool => "text/plain; charset=utf-8",
    }
}

fn aggregate<'a>(row: &Row<'a>) -> Result<(&'a str, &'a str), Refusal> {
    Ok((row.aggregate_type.required()?, row.aggregate_id.required()?))
}

fn short<'a>(what: &str, text: Option<&'a str>) -> Result<Option<&'a str>, Refusal> {
    text.map(|text| fitting(what, text)).transpose()
}

#[cfg(test)]
mod tests;
