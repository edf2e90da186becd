//! What values the type of a column can hold.

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;

/// Groups the types that the mapping treats alike.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TypeClass {
    /// `json` or `jsonb`.
    Json,
    /// `bytea`.
    Bytes,
    /// `boolean`.
    Bool,
    /// `smallint`, `integer` or `bigint`.
    Integer,
    /// `numeric`, `real` or `double precision`.
    Decimal,
    /// `timestamptz`, `timestamp` or `date`.
    Time,
    /// A string or enum type.
    Text,
    /// Any other type.
    Other,
}

impl TypeClass {
    /// Classifies a built-in type by its OID. String types are recognized by their category instead.
    pub fn of(type_id: u32) -> TypeClass {
        match type_id {
            114 | 3802 => TypeClass::Json,
            17 => TypeClass::Bytes,
            16 => TypeClass::Bool,
            20 | 21 | 23 => TypeClass::Integer,
            700 | 701 | 1700 => TypeClass::Decimal,
            1082 | 1114 | 1184 => TypeClass::Time,
            _ => TypeClass::Other,
        }
    }

    /// Whether the type is `Integer` or `Decimal`.
    pub fn is_number(self) -> bool {
        matches!(self, TypeClass::Integer | TypeClass::Decimal)
    }
}

/// The labels of an enum type in their order. The list is empty for any other type.
pub async fn enum_labels(admin: &Admin, type_id: u32) -> Result<Vec<String>, Error> {
    let statement = "select enumlabel::text from pg_enum where enumtypid = $1::oid order by enumsortorder";
    let rows =
        admin.query("inspect the table", Operation::Operate, statement, &[&type_id.to_string()]).await?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}
