//! Describes the values that are too large to be mapped, so that the database can copy them into the quarantine row.

use crate::message::{
    Body, MappingError, OversizedRow, OversizedTarget, OversizedText, OversizedValue, Reason, StoredMessage,
};
use crate::outbox::{ColumnType, Row};
use crate::pgoutput::{Omitted, Value};

use super::UnmappableRow;

/// Why the row cannot be mapped, if a column that the mapping uses is too large.
pub(super) fn refusal(row: &Row<'_>) -> Option<MappingError> {
    let (cell, _) = *row.oversized().first()?;
    let (reason, detail) = cell.bytes().err()?;
    Some((if cell.name() == row.headers.name() { Reason::HeaderTooLarge } else { reason }, detail))
}

/// Lists each such column once.
pub(super) fn describe(row: &Row<'_>) -> Option<Box<OversizedRow>> {
    let mut values: Vec<OversizedValue> = Vec::new();
    for (cell, value) in row.oversized() {
        let (column, bytes, text) = match value {
            Value::TooLong(text) => {
                let held = Body::Borrowed(text).sharing(row.frame).into_bytes();
                (cell.name(), text.len(), OversizedText::Held(held))
            }
            Value::Omitted(json) => {
                let Omitted { cell: index, bytes, place } = Omitted::decode(json)?;
                // The cell may be a path into the column.
                (&**row.names.get(index)?, bytes, OversizedText::Omitted(index, place))
            }
            _ => continue,
        };
        let target = match cell.kind {
            _ if column != row.payload.name() || matches!(value, Value::TooLong(_)) => OversizedTarget::Row,
            ColumnType::Bytes => OversizedTarget::BinaryBody,
            _ => OversizedTarget::Body,
        };
        if values.iter().all(|other| *other.column != *column) {
            values.push(OversizedValue { column: column.into(), bytes, text, target });
        }
    }
    if values.is_empty() {
        return None;
    }
    let id = row.id.text().ok().flatten().map(Box::from);
    Some(Box::new(OversizedRow { table: (row.table.schema.clone(), row.table.name.clone()), id, values }))
}

/// The event of a logical message whose content the source has left out.
pub(super) fn logical_message(Omitted { cell, bytes, place }: Omitted) -> UnmappableRow {
    let text = OversizedText::Omitted(cell, place);
    let values =
        vec![OversizedValue { column: "content".into(), bytes, text, target: OversizedTarget::Body }];
    let oversized = Some(Box::new(OversizedRow { values, ..OversizedRow::default() }));
    UnmappableRow {
        message: Box::new(StoredMessage { oversized, ..StoredMessage::default() }),
        ..UnmappableRow::new(Reason::MessageTooLarge, format!("the logical message has {bytes} bytes"))
    }
}
