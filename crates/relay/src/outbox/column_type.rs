//! The PostgreSQL types that the mapping distinguishes.

/// How to interpret a column's text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ColumnType {
    /// `json`, `jsonb`, and domains over them.
    Json,
    /// `bytea` and domains over it, printed in hex format.
    Bytes,
    /// `smallint`, `integer`, `bigint` and domains over them.
    Int,
    /// `boolean` and domains over it: `t` or `f`.
    Bool,
    /// Everything else.
    Text,
}

impl ColumnType {
    /// Looks up a built-in type. These OIDs never change (`pg_type.dat` in the PostgreSQL source).
    pub(crate) fn built_in(type_id: u32) -> Option<ColumnType> {
        match type_id {
            114 | 3802 => Some(ColumnType::Json),
            17 => Some(ColumnType::Bytes),
            20 | 21 | 23 => Some(ColumnType::Int),
            16 => Some(ColumnType::Bool),
            _ => None,
        }
    }
}
