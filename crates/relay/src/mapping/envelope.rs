//! Builds the message body: the bare payload, or the payload in an envelope.
//!
//! A JSON payload is embedded byte for byte, which preserves its numbers, key order and whitespace.
//! CloudEvents formats follow version 1.0 of the specification and of its JSON event format.

use std::fmt::Write as _;

use serde::de::IgnoredAny;

use super::template::Template;
use crate::message::{
    Body, HeaderValue, Headers, MappingError, Reason, TRACEPARENT, check_body_size, is_own_header,
    read_headers, short_string,
};
use crate::outbox::{ColumnType, Extra, ExtraPlace, Timestamp};

use super::Event;
use super::json_writer::{JsonObject, cell_text, write_cell};
use super::placeholders::{Placeholder, render, rendered, resolve};

const JSON: &str = "application/json";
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

/// Builds the bodies of one route.
#[derive(Debug)]
pub(super) struct BodyEncoder {
    format: ResolvedFormat,
    /// The index and the field name of each extra column that goes into the envelope.
    members: Vec<(usize, Box<str>)>,
}

/// A [`Format`] with its templates resolved.
#[derive(Debug)]
enum ResolvedFormat {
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
            format: match format {
                Format::Raw => ResolvedFormat::Raw,
                Format::JsonString => ResolvedFormat::JsonString,
                Format::Envelope => ResolvedFormat::Envelope,
                Format::CloudEventsBinary { source, prefix } => {
                    ResolvedFormat::Binary { source: resolve(source, extras), prefix: prefix.clone() }
                }
                Format::CloudEventsStructured { source } => {
                    ResolvedFormat::Structured { source: resolve(source, extras) }
                }
                Format::Template(body) => {
                    let body = resolve(body, extras);
                    let is_text = |name: &_| !matches!(name, Placeholder::Payload | Placeholder::RowHeaders);
                    ResolvedFormat::Template {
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
        matches!(self.format, ResolvedFormat::Raw)
    }

    /// Builds the body, limited to `max` bytes, and adds the headers that the format requires.
    pub(super) fn encode(
        &self,
        event: &Event<'_>,
        content_type: &str,
        headers: &mut Headers,
        max: usize,
    ) -> Result<EncodedBody, MappingError> {
        let (out, content_type) = match &self.format {
            ResolvedFormat::Raw => return Ok(EncodedBody::Payload),
            ResolvedFormat::JsonString => {
                let text = cell_text(event.row.payload, false)?;
                (serde_json::to_vec(&text).expect("serializing a string cannot fail"), JSON)
            }
            ResolvedFormat::Envelope => (self.envelope(event, content_type)?, JSON),
            ResolvedFormat::Binary { source, prefix } => {
                let from_header = headers.traceparent.clone().map(|value| (TRACEPARENT, value));
                for (name, value) in from_header.into_iter().chain(self.attributes(event, source)?) {
                    for prefix in prefix.split(',') {
                        let name = format!("{prefix}{name}");
                        headers.all.set(short_string("name of a header", &name)?, HeaderValue::Text(&value));
                    }
                }
                return Ok(EncodedBody::Payload);
            }
            ResolvedFormat::Structured { source } => {
                (self.cloud_event(event, source, content_type)?, CLOUD_EVENT)
            }
            ResolvedFormat::Template { body, has_raw } => {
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
        let mut object = JsonObject::new();
        object.field("messageId", event.id.unwrap_or_default());
        object.field("type", row.event_type.required()?);
        if let Some(version) = row.event_version.parse::<i32>("32-bit integer")? {
            object.field("version", version);
        }
        if let Some(occurred_at) = event.occurred_at.and_then(Timestamp::rfc3339) {
            object.field("occurredAt", &*occurred_at);
        }
        if let Some(correlation_id) = row.correlation_id.text()? {
            object.field("correlationId", correlation_id);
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
        let mut object = JsonObject::new();
        for (name, value) in self.attributes(event, source)? {
            object.field(name, value);
        }
        if payload.bytes()?.is_some() {
            if !content_type.is_empty() {
                object.field("datacontenttype", content_type);
            }
            let is_binary = payload.kind == ColumnType::Bytes && !is_json(content_type);
            object.cell(if is_binary { "data_base64" } else { "data" }, payload, is_json(content_type))?;
        }
        Ok(object.end())
    }

    /// The CloudEvents context attributes, except `datacontenttype`.
    fn attributes(
        &self,
        event: &Event<'_>,
        source: &Template<Placeholder>,
    ) -> Result<Vec<(&str, String)>, MappingError> {
        let row = event.row;
        let mut attributes = vec![
            ("specversion", "1.0".to_owned()),
            ("id", event.id.unwrap_or_default().to_owned()),
            ("source", uri(&rendered(source, event)?)),
            ("type", row.event_type.required()?.to_owned()),
        ];
        let optional = [
            ("subject", row.aggregate_id.text()?.map(str::to_owned)),
            ("time", event.occurred_at.and_then(Timestamp::rfc3339).map(|time| time.to_owned())),
            ("traceparent", row.traceparent.text()?.map(str::to_owned)),
        ];
        // An optional attribute, where present, must not be empty.
        let present = optional.into_iter().filter_map(|(name, value)| Some((name, value?)));
        attributes.extend(present.filter(|(_, value)| !value.is_empty()));
        for (number, name) in &self.members {
            let cell = row.extra(*number);
            let Some(text) = cell.text()? else { continue };
            let text = match (cell.kind, text) {
                (ColumnType::Bool, "t") => "true",
                (ColumnType::Bool, _) => "false",
                (_, text) => text,
            };
            attributes.push((name, text.to_owned()));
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
    let uses = |placeholder| template.fields().any(|field| *field == placeholder);
    let payload = if uses(Placeholder::Payload) {
        let mut json = Vec::new();
        write_cell(&mut json, cell, is_json(content_type))?;
        Some(String::from_utf8(json).expect("the JSON was checked to be UTF-8"))
    } else {
        None
    };
    let payload_text =
        if uses(Placeholder::PayloadText) { cell_text(cell, is_json(content_type))? } else { None };
    let length = payload.as_ref().map_or(0, String::len) + payload_text.as_ref().map_or(0, |text| text.len());
    let mut out = String::with_capacity(length + 256);
    let row_headers = uses(Placeholder::RowHeaders).then(|| row_headers(headers));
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
    let mut object = JsonObject::new();
    for (name, value) in read_headers(headers.all.as_bytes()).filter(|(name, _)| !is_own_header(name)) {
        object.field(name, value);
    }
    String::from_utf8(object.end()).expect("JSON is UTF-8")
}

/// Whether this is a JSON media type (RFC 8259, RFC 6839 section 3.1).
pub(super) fn is_json(content_type: &str) -> bool {
    let essence = content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    essence == "application/json" || essence == "text/json" || essence.ends_with("+json")
}

#[cfg(test)]
mod tests;
