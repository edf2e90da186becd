//! Typed access to the columns of one outbox row. Errors name the column and never include its value.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::str::FromStr;

use bytes::Bytes;

use super::column_type::ColumnType;
use super::columns::{Columns, Role};
use super::json_path::is_json_path;
use super::relation::{ColumnRef, Layout, RelationName};
use crate::message::{Body, MappingError, Reason, check_body_size};
use crate::pgoutput::{Omitted, Value};

/// The limit for a column that becomes a property or a single header. The mapping copies such a text several times.
const SHORT_TEXT_BYTES_MAX: usize = 8 << 20;

/// A row of an outbox table: its columns by role, and the extra ones.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Row<'a> {
    pub(crate) table: &'a RelationName,
    cells: Columns<Cell<'a>>,
    extras: &'a [ColumnRef],
    insert_order: Option<usize>,
    /// The names of the table's columns.
    pub(crate) names: &'a [Box<str>],
    /// False if [`Self::oversized`] is certain to be empty.
    has_large_values: bool,
    values: &'a [Value<'a>],
    /// The frame that the values are borrowed from, if a message may keep it.
    pub(crate) frame: Option<&'a Bytes>,
}

/// The value of one configured column in a row.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cell<'a> {
    /// The column's name in the table.
    name: &'a str,
    /// `None` if the table does not have the column.
    value: Option<Value<'a>>,
    pub(crate) kind: ColumnType,
    /// The value is the configured default.
    is_default: bool,
}

impl Layout {
    /// Calls `f` with the row for `values`, including the virtual columns for JSON paths.
    pub(crate) fn with_row<T>(&self, values: &[Value<'_>], f: impl FnOnce(&Row<'_>) -> T) -> T {
        self.with_row_of(None, values, f)
    }

    /// Like [`Self::with_row`], for values that are borrowed from `frame`.
    pub(crate) fn with_row_of<T>(
        &self,
        frame: Option<&Bytes>,
        values: &[Value<'_>],
        f: impl FnOnce(&Row<'_>) -> T,
    ) -> T {
        if self.json_paths.is_empty() {
            return f(&self.row(frame, values));
        }
        let json_paths: Vec<_> = self.json_paths.iter().map(|path| path.read(values)).collect();
        let json_paths = self.json_paths.iter().zip(&json_paths);
        let json_paths =
            json_paths.map(|(path, text)| path.omitted(values).unwrap_or(Value::from_text(text.as_deref())));
        let all: Vec<_> = values.iter().copied().chain(json_paths).collect();
        f(&self.row(frame, &all))
    }

    fn row<'a>(&'a self, frame: Option<&'a Bytes>, values: &'a [Value<'a>]) -> Row<'a> {
        let mut cells = self.columns.map(|column| column.cell(values));
        if let Some(Value::Text(text)) = cells.traceparent.value {
            cells.traceparent.value = Some(trace_context(text));
        }
        let is_large = |value: &Value<'_>| match value {
            Value::Text(text) => text.len() > SHORT_TEXT_BYTES_MAX,
            other => matches!(other, Value::Omitted(_)),
        };
        let has_large_values = values.iter().any(is_large);
        if has_large_values {
            cells = Columns::from_fn(|role| match *cells.get(role) {
                cell @ Cell { value: Some(Value::Text(text)), .. }
                    if text.len() > SHORT_TEXT_BYTES_MAX
                        && !matches!(role, Role::Payload | Role::Headers) =>
                {
                    Cell { value: Some(Value::TooLong(text)), ..cell }
                }
                cell => cell,
            });
        }
        let Self { table, extras, insert_order, names, .. } = self;
        Row { table, cells, extras, insert_order: *insert_order, values, frame, names, has_large_values }
    }
}

/// Debezium's tracing column is a Java properties text, which has the trace context in one of its lines, if at all. Any other
/// text is the trace context itself.
fn trace_context(text: &[u8]) -> Value<'_> {
    let mut lines = text.split(|&byte| byte == b'\n');
    match lines.find_map(|line| line.strip_prefix(b"traceparent=")) {
        Some(value) => Value::Text(value.trim_ascii_end()),
        // `Properties.store` begins with a comment.
        None if text.starts_with(b"#") && text.ends_with(b"\n") => Value::Null,
        None => Value::Text(text),
    }
}

impl ColumnRef {
    fn cell<'a>(&'a self, values: &[Value<'a>]) -> Cell<'a> {
        let value = self.index.and_then(|index| values.get(index).copied());
        let cell = Cell { name: &self.name, value, kind: self.kind, is_default: false };
        match (&self.default, value) {
            (Some(default), None | Some(Value::Null)) => {
                Cell { value: Some(Value::Text(default.as_bytes())), is_default: true, ..cell }
            }
            _ => cell,
        }
    }
}

impl<'a> std::ops::Deref for Row<'a> {
    type Target = Columns<Cell<'a>>;

    fn deref(&self) -> &Columns<Cell<'a>> {
        &self.cells
    }
}

impl<'a> Row<'a> {
    /// The extra column with this index in the settings.
    pub(crate) fn extra(&self, number: usize) -> Cell<'a> {
        self.extras[number].cell(self.values)
    }

    /// The column `due_at` of `postrider.outbox`, which follows the `configured` extra columns.
    pub(crate) fn default_due(&self, configured: usize) -> Option<Cell<'a>> {
        Some(self.extras.get(configured)?.cell(self.values))
    }

    /// When the row was inserted into `postrider.outbox`, in microseconds since the Unix epoch.
    pub(crate) fn inserted_us(&self) -> Option<i64> {
        let Value::Text(digits) = self.values.get(self.insert_order?)? else { return None };
        std::str::from_utf8(digits).ok()?.parse().ok()
    }

    /// The mapped cells that are too large to be read, with the payload first.
    pub(crate) fn oversized(&self) -> Vec<(Cell<'a>, Value<'a>)> {
        if !self.has_large_values {
            return Vec::new();
        }
        let roles = [Role::Payload].into_iter().chain(Role::ALL).map(|role| *self.cells.get(role));
        let cells = roles.chain((0..self.extras.len()).map(|number| self.extra(number)));
        let cells = cells.filter_map(|cell| Some((cell, cell.value?)));
        cells.filter(|(_, value)| matches!(value, Value::Omitted(_) | Value::TooLong(_))).collect()
    }

    /// A copy of the row in which the `headers` column is NULL.
    pub(crate) fn without_headers(&self) -> Row<'a> {
        let headers = Cell { value: self.headers.value.map(|_| Value::Null), ..self.headers };
        Row { cells: Columns { headers, ..self.cells }, ..*self }
    }

    /// All mapped columns except the payload, as a JSON object of strings and nulls. Invalid UTF-8 is
    /// replaced.
    pub(crate) fn to_json(self) -> String {
        let mut object = BTreeMap::new();
        let mut add = |cell: &Cell<'a>| {
            let value = match cell.value {
                None | Some(Value::Unchanged | Value::Binary(_) | Value::Omitted(_) | Value::TooLong(_)) => {
                    return;
                }
                Some(_) if cell.is_default => return,
                Some(Value::Null) => None,
                Some(Value::Text(bytes)) => Some(String::from_utf8_lossy(bytes)),
            };
            object.insert(cell.name, value);
        };
        for number in 0..self.extras.len() {
            add(&self.extra(number));
        }
        let payload = Cell { value: None, ..self.payload };
        Columns { payload, ..self.cells }.map(&mut add);
        // Leave room for escaped quotes, because growing the buffer would copy a large row again.
        let mut json =
            Vec::with_capacity(2 * object.values().flatten().map(|text| text.len()).sum::<usize>());
        serde_json::to_writer(&mut json, &object).expect("serializing strings cannot fail");
        String::from_utf8(json).expect("JSON is UTF-8")
    }
}

impl<'a> Cell<'a> {
    /// The column's name in the table.
    pub(crate) fn name(self) -> &'a str {
        self.name
    }

    /// The bytes as PostgreSQL prints them, or `None` for NULL. Fails if the column is missing.
    pub(crate) fn bytes(self) -> Result<Option<&'a [u8]>, MappingError> {
        match self.value {
            None => Err((Reason::MissingColumn, format!("the table has no column {}", self.name))),
            Some(Value::Null) => Ok(None),
            Some(Value::Text(bytes)) => Ok(Some(bytes)),
            Some(Value::Unchanged | Value::Binary(_)) => Err(self.bad("was not sent as text")),
            Some(Value::TooLong(text)) => Err(self.too_large(text.len())),
            Some(Value::Omitted(json)) => {
                Err(self.too_large(Omitted::decode(json).map_or(0, |value| value.bytes)))
            }
        }
    }

    fn too_large(self, bytes: usize) -> MappingError {
        (Reason::MessageTooLarge, format!("the column {} has {bytes} bytes as text", self.name))
    }

    /// The value as a message body of at most `max` bytes. `bytea` is decoded, and other types keep their
    /// exact text.
    pub(crate) fn body(self, max: usize) -> Result<Body<'a>, MappingError> {
        let Some(printed) = self.bytes()? else { return Ok(Body::Borrowed(&[])) };
        match self.kind {
            ColumnType::Json | ColumnType::Text | ColumnType::Int | ColumnType::Bool => {
                check_body_size(printed.len(), max)?;
                Ok(Body::Borrowed(printed))
            }
            ColumnType::Bytes => {
                let digits = printed.strip_prefix(b"\\x").ok_or_else(|| self.bad("is not printed in hex"))?;
                check_body_size(digits.len() / 2, max)?;
                let mut bytes = vec![0; digits.len() / 2];
                hex::decode_to_slice(digits, &mut bytes).map_err(|_| self.bad("is not printed in hex"))?;
                Ok(Body::Owned(bytes.into()))
            }
        }
    }

    /// The text, or `None` if the column is NULL or missing. A JSON field can contain a NUL character. That
    /// is an error, because neither AMQP short strings nor the quarantine table allow one.
    pub(crate) fn text(self) -> Result<Option<&'a str>, MappingError> {
        if self.value.is_none() {
            return Ok(None);
        }
        let text = self.utf8()?;
        if text.is_some_and(|text| text.contains('\0')) {
            return Err(self.bad("contains a NUL character"));
        }
        Ok(text)
    }

    /// Like [`Self::text`], but decodes `bytea`, in which some ORMs store JSON. Empty `bytea` counts as NULL.
    pub(crate) fn decoded_text(self) -> Result<Option<Cow<'a, str>>, MappingError> {
        if self.kind != ColumnType::Bytes || self.is_default {
            return Ok(self.text()?.map(Cow::Borrowed));
        }
        let text = String::from_utf8(self.body(usize::MAX)?.into_bytes().into());
        let text = text.map_err(|_| self.bad("is not valid UTF-8"))?;
        Ok((!text.is_empty()).then_some(text.into()))
    }

    /// The text, which may contain NUL characters. Fails if the column is missing.
    pub(crate) fn utf8(self) -> Result<Option<&'a str>, MappingError> {
        let bytes = self.bytes()?;
        bytes.map(std::str::from_utf8).transpose().map_err(|_| self.bad("is not valid UTF-8"))
    }

    /// The text. Fails if the column is NULL or missing.
    pub(crate) fn required(self) -> Result<&'a str, MappingError> {
        self.bytes()?;
        self.text()?.ok_or_else(|| self.null())
    }

    /// Parses the text. `what` names the expected type in the error.
    pub(crate) fn parse<T: FromStr>(self, what: &str) -> Result<Option<T>, MappingError> {
        let text = self.text()?;
        text.map(str::parse).transpose().map_err(|_| self.bad(&format!("is not a valid {what}")))
    }

    /// Whether the settings give neither a column nor a default.
    pub(crate) fn is_unmapped(self) -> bool {
        self.name.is_empty() && self.value.is_none()
    }

    /// Compares the value with an `outbox.only` filter. A missing column or an omitted value always matches.
    pub(crate) fn matches_filter(self, wanted: &str) -> bool {
        matches!(self.value, None | Some(Value::Omitted(_)))
            || self.text().is_ok_and(|actual| super::filter::matches(self.kind, actual, wanted))
    }

    /// Whether the table has the column, or it has a default.
    pub(crate) fn is_present(self) -> bool {
        self.value.is_some()
    }

    /// The error for a required value that is NULL or missing.
    pub(crate) fn null(self) -> MappingError {
        let more = if is_json_path(self.name) { ", or its parent is not a JSON object" } else { "" };
        match self.bytes() {
            Err(error) => error,
            Ok(_) => (Reason::NullColumn, format!("the column {} is NULL{more}", self.name)),
        }
    }

    /// The error for an invalid value.
    pub(crate) fn bad(self, how: &str) -> MappingError {
        (Reason::BadValue, format!("the column {} {how}", self.name))
    }
}
