//! Builds the message body: the bare payload, or the payload in an envelope.
//!
//! A JSON payload is embedded byte for byte, which preserves its numbers, key order and whitespace.
//! CloudEvents formats follow version 1.0 of the specification and of its JSON event format.

use std::borrow::Cow;
use std::fmt::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::de::IgnoredAny;

use super::template::Template;
use crate::message::body::{Body, check_body_size};
use crate::message::header_table::read;
use crate::message::header_value::HeaderValue;
use crate::message::headers::{Headers, is_own_header};
use crate::message::limits::short_string;
use crate::message::reason::{MappingError, Reason};
use crate::outbox::column_type::ColumnType;
use crate::outbox::extra::{Extra, ExtraPlace};
use crate::outbox::row::Cell;
use crate::outbox::timestamp::Timestamp;

use super::Event;
use super::placeholders::{Placeholder, render, resolve};

const JSON: &str = "application/json";
const INVALID_JSON: &str = "is not valid JSON, but its content type is JSON";
const CLOUD_EVENT: &str = "application/cloudevents+json";

/// The format of the message body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Format {
    /// The payload.
    Raw,
    /// The payload's text as a JSON string, or `null` for NULL, as Kafka Connect's JSON converter writes it.
    JsonString,
    /// A JSON object of `messageId`, `type`, `version`, `occurredAt`, `correlationId`, `payload`, and extra columns.
    Envelope,
    /// The payload, and the attributes of a CloudEvent as headers, whose names begin with `prefix`.
    CloudEventsBinary {
        /// The attribute `source`, a URI reference.
        source: Template,
        /// For example `ce-` or `cloudEvents_`. With several, separated by commas, each attribute is sent under each.
        prefix: Box<str>,
    },
    /// A JSON object that is a CloudEvent.
    CloudEventsStructured {
        /// The attribute `source`, a URI reference.
        source: Template,
    },
    /// A custom template, in which `{payload}` is the payload as JSON.
    Template(Template),
}

pub(super) enum EncodedBody {
    /// The body is the unchanged payload.
    Payload,
    /// The envelope and its content type.
    Envelope(Body<'static>, &'static str),
}

/// A [`Format`] with its templates resolved.
#[derive(Debug)]
pub(super) struct BodyEncoder {
    form: Form,
    /// The index and the field name of each extra column that goes into the envelope.
    members: Vec<(usize, Box<str>)>,
}

#[derive(Debug)]
enum Form {
    Raw,
    JsonString,
    Envelope,
    Binary {
        source: Template<Placeholder>,
        prefix: Box<str>,
    },
    Structured {
        source: Template<Placeholder>,
    },
    /// `has_raw` means that a value is inserted into JSON unescaped, so the result must be validated.
    Template {
        body: Template<Placeholder>,
        has_raw: bool,
    },
}

impl BodyEncoder {
    /// `content_type` is the configured override, if any.
    pub(super) fn new(format: &Format, content_type: Option<&str>, extras: &[Extra]) -> BodyEncoder {
        let members = extras.iter().enumerate().filter_map(|(number, extra)| match &extra.place {
            ExtraPlace::Envelope(name) => Some((number, name.clone())),
            ExtraPlace::Header(_) | ExtraPlace::Template => None,
        });
        BodyEncoder {
            form: match format {
                Format::Raw => Form::Raw,
                Format::JsonString => Form::JsonString,
                Format::Envelope => Form::Envelope,
                Format::CloudEventsBinary { source, prefix } => {
                    Form::Binary { source: resolve(source, extras), prefix: prefix.clone() }
                }
                Format::CloudEventsStructured { source } => {
                    Form::Structured { source: resolve(source, extras) }
                }
                Format::Template(body) => {
                    let body = resolve(body, extras);
                    let is_text = |name: &_| !matches!(name, Placeholder::Payload | Placeholder::RowHeaders);
                    Form::Template {
                        has_raw: is_json(content_type.unwrap_or(JSON)) && body.has_raw(is_text),
                        body,
                    }
                }
            },
            members: members.collect(),
        }
    }

    /// Whether the format adds nothing to the payload, not even headers.
    pub(super) fn is_payload(&self) -> bool {
        matches!(self.form, Form::Raw)
    }

    /// Builds the body, limited to `max` bytes, and adds the headers that the format requires.
    pub(super) fn encode(
        &self,
        event: &Event<'_>,
        content_type: &str,
        headers: &mut Headers,
        max: usize,
    ) -> Result<EncodedBody, MappingError> {
        let (out, content_type) = match &self.form {
            Form::Raw => return Ok(EncodedBody::Payload),
            Form::JsonString => (json_string(event.row.payload)?, JSON),
            Form::Envelope => (self.envelope(event, content_type)?, JSON),
            Form::Binary { source, prefix } => {
                for (name, value) in self.attributes(event, source)? {
                    for prefix in prefix.split(',') {
                        let name = format!("{prefix}{name}");
                        headers.all.set(short_string("name of a header", &name)?, HeaderValue::Text(&value));
                    }
                }
                return Ok(EncodedBody::Payload);
            }
            Form::Structured { source } => (self.cloud_event(event, source, content_type)?, CLOUD_EVENT),
            Form::Template { body, has_raw } => {
                let rendered = render_body(body, event, content_type, headers)?;
                if *has_raw && serde_json::from_slice::<IgnoredAny>(&rendered).is_err() {
                    let detail = "message.body produces invalid JSON for this row: add |json to placeholders whose \
                                  columns do not contain JSON";
                    return Err((Reason::BadValue, detail.to_owned()));
                }
                (rendered, JSON)
            }
        };
        check_body_size(out.len(), max)?;
        Ok(EncodedBody::Envelope(Body::Owned(out.into()), content_type))
    }

    fn envelope(&self, event: &Event<'_>, content_type: &str) -> Result<Vec<u8>, MappingError> {
        let row = event.row;
        let mut object = Object::new();
        object.text("messageId", event.id.unwrap_or_default());
        object.text("type", row.event_type.required()?);
        if let Some(version) = row.event_version.parse::<i32>("32-bit integer")? {
            object.raw("version", version.to_string().as_bytes());
        }
        if let Some(occurred_at) = event.occurred_at.and_then(Timestamp::rfc3339) {
            object.text("occurredAt", &occurred_at);
        }
        if let Some(correlation_id) = row.correlation_id.text()? {
            object.text("correlationId", correlation_id);
        }
        for (number, name) in &self.members {
            let cell = row.extra(*number);
            if cell.is_present() {
                object.cell(name, cell, false)?;
            }
        }
        object.cell("payload", row.payload, is_json(content_type))?;
        Ok(object.end())
    }

    fn cloud_event(
        &self,
        event: &Event<'_>,
        source: &Template<Placeholder>,
        content_type: &str,
    ) -> Result<Vec<u8>, MappingError> {
        let payload = event.row.payload;
        let mut object = Object::new();
        for (name, value) in self.attributes(event, source)? {
            object.text(&name, &value);
        }
        if payload.bytes()?.is_some() {
            if !content_type.is_empty() {
                object.text("datacontenttype", content_type);
            }
            match payload.kind {
                ColumnType::Bytes if !is_json(content_type) => {
                    object.text("data_base64", &STANDARD.encode(&*payload.body(usize::MAX)?));
                }
                _ => object.cell("data", payload, is_json(content_type))?,
            }
        }
        Ok(object.end())
    }

    /// The CloudEvents context attributes, except `datacontenttype`.
    fn attributes(
        &self,
        event: &Event<'_>,
        source: &Template<Placeholder>,
    ) -> Result<Vec<(Box<str>, String)>, MappingError> {
        let row = event.row;
        let mut rendered = String::new();
        render(source, event, &mut rendered)?;
        let mut attributes: Vec<(Box<str>, String)> = vec![
            ("specversion".into(), "1.0".to_owned()),
            ("id".into(), event.id.unwrap_or_default().to_owned()),
            ("source".into(), uri(&rendered)),
            ("type".into(), row.event_type.required()?.to_owned()),
        ];
        let optional = [
            ("subject", row.aggregate_id.text()?.map(str::to_owned)),
            ("time", event.occurred_at.and_then(Timestamp::rfc3339).map(|time| time.to_owned())),
            ("traceparent", row.traceparent.text()?.map(str::to_owned)),
        ];
        // An optional attribute, where present, must not be empty.
        let present = optional.into_iter().filter_map(|(name, value)| Some((name, value?)));
        attributes
            .extend(present.filter(|(_, value)| !value.is_empty()).map(|(name, value)| (name.into(), value)));
        for (number, name) in &self.members {
            let cell = row.extra(*number);
            let Some(text) = cell.text()? else { continue };
            let text = match (cell.kind, text) {
                (ColumnType::Bool, "t") => "true",
                (ColumnType::Bool, _) => "false",
                (_, text) => text,
            };
            attributes.push((name.clone(), text.to_owned()));
        }
        for (name, value) in &attributes {
            let problem = if value.is_empty() {
                "is empty"
            } else if value.chars().any(char::is_control) {
                "contains a control character"
            } else {
                continue;
            };
            return Err((Reason::BadValue, format!("the CloudEvents attribute {name} {problem}")));
        }
        Ok(attributes)
    }
}

/// Percent-encodes the characters that are not allowed in a URI reference (RFC 3986, appendix A).
fn uri(text: &str) -> String {
    let mut uri = String::with_capacity(text.len());
    for (at, byte) in text.bytes().enumerate() {
        let is_encoded =
            || text.as_bytes()[at + 1..].iter().take(2).filter(|b| b.is_ascii_hexdigit()).count() == 2;
        let is_allowed = match byte {
            b'%' => is_encoded(),
            _ => byte.is_ascii_alphanumeric() || b"-._~:/?#[]@!$&'()*+,;=".contains(&byte),
        };
        if is_allowed {
            uri.push(char::from(byte));
        } else {
            write!(uri, "%{byte:02X}").expect("writing to a String cannot fail");
        }
    }
    uri
}

/// Renders the body template.
fn render_body(
    template: &Template<Placeholder>,
    event: &Event<'_>,
    content_type: &str,
    headers: &Headers,
) -> Result<Vec<u8>, MappingError> {
    let cell = event.row.payload;
    let mut payload = Object { out: Vec::new() };
    let payload = if template.fields().any(|name| *name == Placeholder::Payload) {
        payload.value(cell, is_json(content_type))?;
        Some(String::from_utf8(payload.out).expect("the JSON was checked to be UTF-8"))
    } else {
        None
    };
    let payload_text = if template.fields().any(|name| *name == Placeholder::PayloadText) {
        text(cell, is_json(content_type))?
    } else {
        None
    };
    let length = payload.as_ref().map_or(0, String::len) + payload_text.as_ref().map_or(0, |text| text.len());
    let mut out = String::with_capacity(length + 256);
    let uses_headers = template.fields().any(|name| *name == Placeholder::RowHeaders);
    let row_headers = uses_headers.then(|| row_headers(headers));
    let event = Event {
        row_headers: row_headers.as_deref(),
        payload: payload.as_deref(),
        payload_text: payload_text.as_deref(),
        ..*event
    };
    render(template, &event, &mut out)?;
    Ok(out.into_bytes())
}

/// The value of `{row_headers}`. At this stage, only the reserved headers do not come from the row.
fn row_headers(headers: &Headers) -> String {
    let mut object = Object::new();
    for (name, value) in read(headers.all.as_bytes()).filter(|(name, _)| !is_own_header(name)) {
        object.name(name);
        serde_json::to_writer(&mut object.out, &value).expect("serializing a scalar cannot fail");
    }
    String::from_utf8(object.end()).expect("JSON is UTF-8")
}

/// A cell's text as a JSON string, bytes as Base64.
fn json_string(cell: Cell<'_>) -> Result<Vec<u8>, MappingError> {
    Ok(serde_json::to_vec(&text(cell, false)?).expect("serializing a string cannot fail"))
}

/// A cell's text, bytes as Base64 unless they are JSON.
fn text(cell: Cell<'_>, is_json: bool) -> Result<Option<Cow<'_, str>>, MappingError> {
    Ok(match (cell.utf8()?, cell.kind) {
        (Some(_), ColumnType::Bytes) if is_json => Some(json_of_bytes(cell)?.into()),
        (Some(_), ColumnType::Bytes) => Some(STANDARD.encode(&*cell.body(usize::MAX)?).into()),
        (text, _) => text.map(Cow::from),
    })
}

/// Decodes a `bytea` value that must contain JSON.
fn json_of_bytes(cell: Cell<'_>) -> Result<String, MappingError> {
    let text = std::str::from_utf8(&cell.body(usize::MAX)?).map(str::to_owned);
    let json = text.ok().filter(|text| serde_json::from_str::<IgnoredAny>(text).is_ok());
    json.ok_or_else(|| cell.bad(INVALID_JSON))
}

/// Whether this is a JSON media type (RFC 8259, RFC 6839 section 3.1).
pub(super) fn is_json(content_type: &str) -> bool {
    let essence = content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    essence == "application/json" || essence == "text/json" || essence.ends_with("+json")
}

/// A JSON object under construction.
struct Object {
    out: Vec<u8>,
}

impl Object {
    fn new() -> Object {
        Object { out: b"{".to_vec() }
    }

    fn end(mut self) -> Vec<u8> {
        self.out.push(b'}');
        self.out
    }

    fn name(&mut self, name: &str) {
        if self.out.len() > 1 {
            self.out.push(b',');
        }
        self.string(name);
        self.out.push(b':');
    }

    fn string(&mut self, text: &str) {
        serde_json::to_writer(&mut self.out, text).expect("serializing a string cannot fail");
    }

    fn text(&mut self, name: &str, text: &str) {
        self.name(name);
        self.string(text);
    }

    fn raw(&mut self, name: &str, json: &[u8]) {
        self.name(name);
        self.out.extend_from_slice(json);
    }

    /// Writes a field whose value comes from a column.
    fn cell(&mut self, name: &str, cell: Cell<'_>, text_is_json: bool) -> Result<(), MappingError> {
        self.name(name);
        self.value(cell, text_is_json)
    }

    /// Writes a column's value as JSON. With `text_is_json`, text and `bytea` are validated and embedded
    /// unquoted.
    fn value(&mut self, cell: Cell<'_>, text_is_json: bool) -> Result<(), MappingError> {
        let Some(printed) = cell.bytes()? else {
            self.out.extend_from_slice(b"null");
            return Ok(());
        };
        match cell.kind {
            ColumnType::Bytes if text_is_json => self.out.extend_from_slice(json_of_bytes(cell)?.as_bytes()),
            ColumnType::Bytes => self.string(&STANDARD.encode(&*cell.body(usize::MAX)?)),
            ColumnType::Bool => self.out.extend_from_slice(if printed == b"t" { b"true" } else { b"false" }),
            ColumnType::Int => self.out.extend_from_slice(printed),
            ColumnType::Json => {
                // In a SQL_ASCII database, even a json column can contain invalid UTF-8.
                cell.utf8()?;
                self.out.extend_from_slice(printed);
            }
            ColumnType::Text => {
                let text = cell.utf8()?.unwrap_or_default();
                if !text_is_json {
                    self.string(text);
                } else if serde_json::from_str::<IgnoredAny>(text).is_ok() {
                    self.out.extend_from_slice(printed);
                } else {
                    return Err(cell.bad(INVALID_JSON));
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
