//! Customizes message properties and headers, for frameworks that expect their own conventions.
//!
//! Only templates that differ from [`Shape::default`] are rendered, so the default format costs nothing
//! extra.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::str::FromStr;

use super::template::{Template, TemplateError};
use crate::message::{
    Body, CONTENT_ENCODING, HeaderTable, HeaderValue, Headers, MappingError, REPLY_TO, Reason,
    SHORT_STRING_BYTES_MAX, TRACEPARENT, check_header_size, is_own_header, read_headers, short_string,
};
use crate::outbox::{Cell, Extra, Role, Timestamp};

use super::Event;
use super::envelope::is_json;
use super::placeholders::{Placeholder, render, rendered, resolve};

/// The settings for a message's properties and headers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shape {
    /// The property `message_id`.
    pub message_id: Template,
    /// The property `type`. It is omitted if the result is empty.
    pub event_type: Template,
    /// The property `correlation_id`. It is omitted if a placeholder is NULL.
    pub correlation_id: Template,
    /// The property `priority`. It is omitted if the result is empty or a placeholder is NULL.
    pub priority: Template,
    /// The property `expiration`, in milliseconds. It is omitted like `priority`.
    pub expiration: Template,
    /// Overrides the content type derived from the payload or the format.
    pub content_type: Option<Box<str>>,
    /// Whether to add the standard headers. `postrider_position` is always added.
    pub own_headers: bool,
    /// Whether to convert all header values to text.
    pub text_headers: bool,
    /// Whether to drop row headers that are arrays or objects, instead of quarantining the row.
    pub flat_headers: bool,
    /// Additional headers. As in a stored message, the reserved names `postrider_reply_to` and `postrider_content_encoding`
    /// stand for the properties `reply_to` and `content_encoding`, which are omitted like `priority`.
    pub headers: Vec<HeaderTemplate>,
    /// The value of `{type_name}` for specific event types.
    pub type_names: BTreeMap<Box<str>, Box<str>>,
    /// The value of `{type_name}` for all other event types.
    pub type_name: Template,
}

impl Default for Shape {
    fn default() -> Shape {
        let template = |text: &str| text.parse().expect("the default template is valid");
        Shape {
            message_id: template("{id}"),
            event_type: template("{event_type}"),
            correlation_id: template("{correlation_id}"),
            priority: template(""),
            expiration: template(""),
            content_type: None,
            own_headers: true,
            text_headers: false,
            flat_headers: false,
            headers: Vec::new(),
            type_names: BTreeMap::new(),
            type_name: template("{event_type}"),
        }
    }
}

/// A configured header, written `NAME=[text:|long:|bool:|timestamp:]TEMPLATE`. It is omitted if a placeholder
/// is NULL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeaderTemplate<T = Template> {
    /// Its name, at most 255 bytes.
    pub name: Box<str>,
    /// Its AMQP type.
    pub kind: HeaderKind,
    /// The template for its value.
    pub value: T,
}

/// The AMQP type of a [`HeaderTemplate`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeaderKind {
    /// A long string.
    Text,
    /// A signed 64-bit integer.
    Long,
    /// A boolean.
    Bool,
    /// A time, in whole seconds.
    Timestamp,
}

/// An error in a `message.headers` entry.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HeaderTemplateError {
    /// The name or the `=` is missing.
    #[error("expected NAME=TEMPLATE")]
    Form,
    /// The name is reserved or too long.
    #[error("a header {0:?} cannot be set")]
    Name(String),
    /// The template is invalid.
    #[error(transparent)]
    Template(#[from] TemplateError),
}

impl FromStr for HeaderTemplate {
    type Err = HeaderTemplateError;

    fn from_str(text: &str) -> Result<Self, HeaderTemplateError> {
        let (name, value) = text.split_once('=').ok_or(HeaderTemplateError::Form)?;
        let name = name.trim();
        if name.is_empty() {
            return Err(HeaderTemplateError::Form);
        }
        if name.len() > 255 || is_own_header(name) || matches!(name, "CC" | "BCC") {
            return Err(HeaderTemplateError::Name(name.to_owned()));
        }
        let (kind, value) = match value.trim().split_once(':') {
            Some(("text", value)) => (HeaderKind::Text, value),
            Some(("long", value)) => (HeaderKind::Long, value),
            Some(("bool", value)) => (HeaderKind::Bool, value),
            Some(("timestamp", value)) => (HeaderKind::Timestamp, value),
            _ => (HeaderKind::Text, value.trim()),
        };
        Ok(HeaderTemplate { name: name.into(), kind, value: value.parse()? })
    }
}

/// A [`Shape`] with its templates resolved. A template is `None` if it is the default.
#[derive(Debug)]
pub(crate) struct PropertyTemplates {
    message_id: Option<Template<Placeholder>>,
    event_type: Option<Template<Placeholder>>,
    correlation_id: Option<Template<Placeholder>>,
    priority: Option<Template<Placeholder>>,
    expiration: Option<Template<Placeholder>>,
    reply_to: Option<Template<Placeholder>>,
    content_encoding: Option<Template<Placeholder>>,
    pub(super) content_type: Option<Box<str>>,
    pub(super) own_headers: bool,
    text_headers: bool,
    pub(super) flat_headers: bool,
    headers: Vec<HeaderTemplate<Template<Placeholder>>>,
    type_names: BTreeMap<Box<str>, Box<str>>,
    type_name: Option<Template<Placeholder>>,
    /// The last event type that had neither an entry in a non-empty `type_names` nor a `type_name` template.
    pub(crate) unlisted_type: RefCell<Option<Box<str>>>,
}

impl PropertyTemplates {
    pub(super) fn new(shape: &Shape, extras: &[Extra]) -> PropertyTemplates {
        let default = Shape::default();
        let if_custom = |template: &Template, default: &Template| {
            (template != default).then(|| resolve(template, extras))
        };
        let reserved = |name: &str| {
            let entry = shape.headers.iter().find(|header| &*header.name == name)?;
            Some(resolve(&entry.value, extras))
        };
        let headers =
            shape.headers.iter().filter(|header| !matches!(&*header.name, REPLY_TO | CONTENT_ENCODING));
        let headers = headers.map(|header| HeaderTemplate {
            name: header.name.clone(),
            kind: header.kind,
            value: resolve(&header.value, extras),
        });
        PropertyTemplates {
            message_id: if_custom(&shape.message_id, &default.message_id),
            event_type: if_custom(&shape.event_type, &default.event_type),
            correlation_id: if_custom(&shape.correlation_id, &default.correlation_id),
            priority: if_custom(&shape.priority, &default.priority),
            expiration: if_custom(&shape.expiration, &default.expiration),
            reply_to: reserved(REPLY_TO),
            content_encoding: reserved(CONTENT_ENCODING),
            content_type: shape.content_type.clone(),
            own_headers: shape.own_headers,
            text_headers: shape.text_headers,
            flat_headers: shape.flat_headers,
            headers: headers.collect(),
            type_names: shape.type_names.clone(),
            type_name: if_custom(&shape.type_name, &default.type_name),
            unlisted_type: RefCell::default(),
        }
    }

    /// Returns the value of `{type_name}`, using `out` as a buffer.
    pub(super) fn type_name<'a>(
        &'a self,
        event: &Event<'_>,
        event_type: &'a str,
        out: &'a mut String,
    ) -> Result<&'a str, MappingError> {
        match (self.type_names.get(event_type), &self.type_name) {
            (Some(name), _) => Ok(name),
            (None, None) => {
                if !self.type_names.is_empty() && event_type.len() <= SHORT_STRING_BYTES_MAX {
                    self.unlisted_type.replace(Some(event_type.into()));
                }
                Ok(event_type)
            }
            (None, Some(template)) => {
                render(template, event, out)?;
                Ok(out)
            }
        }
    }

    /// Returns the bare payload. If `message.content_type` is JSON, a NULL payload is sent as `null`, because
    /// some consumers ignore an empty body and others fail on it.
    pub(super) fn body<'a>(&self, payload: Cell<'a>, max: usize) -> Result<Body<'a>, MappingError> {
        match payload.bytes()? {
            None if self.content_type.as_deref().is_some_and(is_json) => Ok(Body::Borrowed(b"null")),
            _ => payload.body(max),
        }
    }

    pub(super) fn has_custom_correlation_id(&self) -> bool {
        self.correlation_id.is_some()
    }

    /// Renders the properties that have a custom template.
    pub(super) fn render(&self, event: &Event<'_>) -> Result<Properties, MappingError> {
        let render_custom = |template: &Option<Template<Placeholder>>| {
            template.as_ref().map(|template| rendered(template, event)).transpose()
        };
        Ok(Properties {
            message_id: render_custom(&self.message_id)?,
            event_type: render_custom(&self.event_type)?,
            correlation_id: match &self.correlation_id {
                Some(template) => optional(template, event)?,
                None => None,
            },
        })
    }

    pub(super) fn priority(&self, event: &Event<'_>) -> Result<Option<u8>, MappingError> {
        number(self.priority.as_ref(), event, "message.priority is not an integer from 0 to 255")
    }

    pub(super) fn expiration_ms(&self, event: &Event<'_>) -> Result<Option<u32>, MappingError> {
        number(self.expiration.as_ref(), event, "message.expiration is not an integer from 0 to 4294967295")
    }

    pub(super) fn reply_to(&self, event: &Event<'_>) -> Result<Option<String>, MappingError> {
        non_empty(self.reply_to.as_ref(), event)
    }

    pub(super) fn content_encoding(&self, event: &Event<'_>) -> Result<Option<String>, MappingError> {
        non_empty(self.content_encoding.as_ref(), event)
    }

    /// Adds the configured headers, replacing any of the same name.
    pub(super) fn add_headers(&self, event: &Event<'_>, headers: &mut Headers) -> Result<(), MappingError> {
        let table = &mut headers.all;
        for header in &self.headers {
            if let Some(traceparent) = &headers.traceparent
                && copies_traceparent(header, event)
            {
                table.set(short_string("name of a header", &header.name)?, HeaderValue::Text(traceparent));
                continue;
            }
            let Some(text) = optional(&header.value, event)? else { continue };
            check_header_size(text.len())?;
            let bad = |what| {
                (Reason::BadHeader, format!("the value of the header {} is not a valid {what}", header.name))
            };
            let value = match header.kind {
                HeaderKind::Text => HeaderValue::Text(&*text),
                HeaderKind::Long => {
                    HeaderValue::Long(text.trim().parse().map_err(|_| bad("64-bit integer"))?)
                }
                HeaderKind::Bool => match text.trim() {
                    "t" | "true" => HeaderValue::Bool(true),
                    "f" | "false" => HeaderValue::Bool(false),
                    _ => return Err(bad("boolean")),
                },
                HeaderKind::Timestamp => {
                    let time = text.trim().parse::<Timestamp>().ok().and_then(Timestamp::amqp);
                    HeaderValue::Timestamp(time.ok_or_else(|| bad("time since 1970"))?)
                }
            };
            table.set(short_string("name of a header", &header.name)?, value);
        }
        if self.text_headers {
            *table = as_text(table);
        }
        Ok(())
    }

    /// `true` as a header value, respecting `text_headers`.
    pub(super) fn flag(&self) -> HeaderValue<&'static str> {
        if self.text_headers { HeaderValue::Text("true") } else { HeaderValue::Bool(true) }
    }
}

/// Rendered properties. A field is `None` if its template is the default.
#[derive(Default)]
pub(super) struct Properties {
    pub(super) message_id: Option<String>,
    pub(super) event_type: Option<String>,
    /// Also `None` if a placeholder was NULL.
    pub(super) correlation_id: Option<String>,
}

/// Renders a template, or returns `None` if one of its columns is NULL or missing.
fn optional(template: &Template<Placeholder>, event: &Event<'_>) -> Result<Option<String>, MappingError> {
    match rendered(template, event) {
        Ok(text) => Ok(Some(text)),
        Err((Reason::NullColumn | Reason::MissingColumn, _)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Whether the header is an exact copy of the trace context. Only such a header takes its value from the row's own header
/// `traceparent`, because any other template could fail on that value and so put the event in quarantine.
fn copies_traceparent(header: &HeaderTemplate<Template<Placeholder>>, event: &Event<'_>) -> bool {
    header.kind == HeaderKind::Text
        && match header.value.plain_field() {
            Some(&Placeholder::Role(role)) => role == Role::Traceparent,
            Some(&Placeholder::Extra(number)) => event.row.extra(number).name() == TRACEPARENT,
            _ => false,
        }
}

/// Like [`optional`], but also returns `None` if there is no template or its result is empty.
fn non_empty(
    template: Option<&Template<Placeholder>>,
    event: &Event<'_>,
) -> Result<Option<String>, MappingError> {
    let Some(template) = template else { return Ok(None) };
    Ok(optional(template, event)?.filter(|text| !text.is_empty()))
}

fn number<T: FromStr>(
    template: Option<&Template<Placeholder>>,
    event: &Event<'_>,
    error: &str,
) -> Result<Option<T>, MappingError> {
    let text = non_empty(template, event)?;
    text.map(|text| text.trim().parse().map_err(|_| (Reason::BadValue, error.to_owned()))).transpose()
}

fn as_text(table: &HeaderTable) -> HeaderTable {
    let mut texts = HeaderTable::default();
    for (name, value) in read_headers(table.as_bytes()) {
        let printed = match value {
            HeaderValue::Text(text) => {
                texts.push(name, HeaderValue::Text(text));
                continue;
            }
            HeaderValue::Bool(value) => value.to_string(),
            HeaderValue::Int(value) => value.to_string(),
            HeaderValue::Long(value) => value.to_string(),
            HeaderValue::Timestamp(value) => value.to_string(),
        };
        texts.push(name, HeaderValue::Text(&printed));
    }
    texts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_header_name_type_and_template() {
        let check = |text: &str, expected: Result<(&str, HeaderKind, &str), &str>| {
            let read = text.parse::<HeaderTemplate>().map_err(|error| error.to_string());
            let found = read.as_ref().map(|header| (&*header.name, header.kind, header.value.to_string()));
            let expected = expected.map(|(name, kind, value)| (name, kind, value.to_owned()));
            assert_eq!(found.map_err(|error| &**error), expected, "{text}");
        };
        check("cap-msg-id={id}", Ok(("cap-msg-id", HeaderKind::Text, "{id}")));
        check("a = b=c:d", Ok(("a", HeaderKind::Text, "b=c:d")));
        check("a=text:long:x", Ok(("a", HeaderKind::Text, "long:x")));
        check(
            "axon-message-aggregate-seq=long:{aggregate_seq}",
            Ok(("axon-message-aggregate-seq", HeaderKind::Long, "{aggregate_seq}")),
        );
        check("x=timestamp:{occurred_at}", Ok(("x", HeaderKind::Timestamp, "{occurred_at}")));
        check("x=bool:true", Ok(("x", HeaderKind::Bool, "true")));
        check("x", Err("expected NAME=TEMPLATE"));
        check("=x", Err("expected NAME=TEMPLATE"));
        check("postrider_position=1", Err("a header \"postrider_position\" cannot be set"));
        check("CC=1", Err("a header \"CC\" cannot be set"));
        check("x={", Err("the brace at byte 0 is not closed (write {{ for a brace)"));
    }
}
