//! Applies `outbox.only` to rows that were read with SQL, using the same rules as for streamed rows.

use super::{Mapping, Settings};
use crate::outbox::{RelationName, columns_of};
use crate::pgoutput::Value;

/// The `outbox.only` filter of a mapping.
#[derive(Debug)]
pub struct RowFilter(Mapping);

impl RowFilter {
    /// Stands for a value that is too large to be read. No text contains this byte.
    pub const OMITTED: u8 = 0;

    /// Returns `None` if the settings accept every row.
    pub fn new(settings: Settings) -> Option<RowFilter> {
        (!settings.only.is_empty()).then(|| RowFilter(Mapping::new(settings)))
    }

    /// Whether the filter needs the value of this column.
    pub fn reads(&self, column: &str) -> bool {
        let Settings { only, extras, .. } = &self.0.settings;
        let mut sources = only.iter().map(|(index, _)| &*extras[*index].column);
        sources.any(|source| source == column || columns_of(source).any(|name| name == column))
    }

    /// Whether a row is an event. `columns` are names with type OIDs, and `values` their text output.
    pub fn matches(&self, columns: &[(&str, u32)], values: &[Option<&[u8]>]) -> bool {
        let values = values.iter().map(|value| match *value {
            None => Value::Null,
            Some([Self::OMITTED]) => Value::Omitted(&[]),
            Some(text) => Value::Text(text),
        });
        let values: Vec<_> = values.collect();
        // Filters do not depend on the table's name.
        let layout = self.0.layout(RelationName::new("", ""), columns.iter().copied());
        self.0.matches_filters(&layout, &values)
    }
}
