//! Writes column values as JSON. A value that is already JSON is embedded byte for byte.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;
use serde::de::IgnoredAny;

use crate::message::MappingError;
use crate::outbox::{Cell, ColumnType};

const INVALID_JSON: &str = "is not valid JSON, but its content type is JSON";
const ROOM_AFTER_VALUE: usize = 16;

/// A JSON object under construction.
pub(super) struct JsonObject(Vec<u8>);

impl JsonObject {
    pub(super) fn new() -> Self {
        Self(b"{".to_vec())
    }

    /// Adds a string, number or boolean.
    pub(super) fn field(&mut self, name: &str, value: impl Serialize) {
        self.name(name);
        write_scalar(&mut self.0, value);
    }

    /// Adds a column's value. See [`write_cell`].
    pub(super) fn cell(&mut self, name: &str, cell: Cell<'_>, is_json: bool) -> Result<(), MappingError> {
        self.name(name);
        write_cell(&mut self.0, cell, is_json)
    }

    pub(super) fn end(mut self) -> Vec<u8> {
        self.0.push(b'}');
        self.0
    }

    fn name(&mut self, name: &str) {
        if self.0.len() > 1 {
            self.0.push(b',');
        }
        write_scalar(&mut self.0, name);
        self.0.push(b':');
    }
}

/// Writes a column's value. With `is_json`, text and `bytea` are validated and embedded unquoted. Otherwise they
/// become strings, `bytea` in Base64.
pub(super) fn write_cell(out: &mut Vec<u8>, cell: Cell<'_>, is_json: bool) -> Result<(), MappingError> {
    let Some(printed) = cell.bytes()? else {
        out.extend_from_slice(b"null");
        return Ok(());
    };
    // A buffer that ended with a large value would be copied in order to append the closing brace.
    out.reserve(printed.len() + ROOM_AFTER_VALUE);
    match cell.kind {
        ColumnType::Bytes if is_json => out.extend_from_slice(json_of_bytes(cell)?.as_bytes()),
        ColumnType::Bytes => write_scalar(out, STANDARD.encode(&*cell.body(usize::MAX)?)),
        ColumnType::Bool => write_scalar(out, printed == b"t"),
        ColumnType::Int => out.extend_from_slice(printed),
        ColumnType::Json => {
            // In a SQL_ASCII database, even a json column can contain invalid UTF-8.
            cell.utf8()?;
            out.extend_from_slice(printed);
        }
        ColumnType::Text if is_json => {
            let text = cell.utf8()?.unwrap_or_default();
            serde_json::from_str::<IgnoredAny>(text).map_err(|_| cell.bad(INVALID_JSON))?;
            out.extend_from_slice(printed);
        }
        ColumnType::Text => write_scalar(out, cell.utf8()?),
    }
    Ok(())
}

/// Returns a column's text. `bytea` is decoded if it is JSON, and converted to Base64 otherwise.
pub(super) fn cell_text(cell: Cell<'_>, is_json: bool) -> Result<Option<Cow<'_, str>>, MappingError> {
    Ok(match (cell.utf8()?, cell.kind) {
        (Some(_), ColumnType::Bytes) if is_json => Some(json_of_bytes(cell)?.into()),
        (Some(_), ColumnType::Bytes) => Some(STANDARD.encode(&*cell.body(usize::MAX)?).into()),
        (text, _) => text.map(Cow::from),
    })
}

fn write_scalar(out: &mut Vec<u8>, value: impl Serialize) {
    serde_json::to_writer(out, &value).expect("serializing a scalar cannot fail");
}

/// Decodes a `bytea` value that must contain JSON.
fn json_of_bytes(cell: Cell<'_>) -> Result<String, MappingError> {
    let text = std::str::from_utf8(&cell.body(usize::MAX)?).map(str::to_owned);
    let json = text.ok().filter(|text| serde_json::from_str::<IgnoredAny>(text).is_ok());
    json.ok_or_else(|| cell.bad(INVALID_JSON))
}
