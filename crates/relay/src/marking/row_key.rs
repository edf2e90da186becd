//! Describes an outbox row so that it can be found and marked after its event is delivered.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::outbox::RelationName;
use crate::pgoutput::Value;

/// The columns from which the [`RowKey`]s of one table are built.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyColumns {
    /// The name under which the relay reads the table.
    pub relation: RelationName,
    /// See [`RowKey::table`].
    pub table: String,
    /// See [`RowKey::oid`].
    pub oid: u32,
    /// The columns that identify a row.
    pub key: Vec<String>,
    /// The columns that make up its event.
    pub content: Vec<String>,
}

/// Identifies an outbox row. It is stored as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowKey {
    /// The table's name in SQL, which survives the restore of a dump.
    pub table: String,
    /// The table's OID, which survives a change of its name.
    pub oid: u32,
    /// The printed value of each key column.
    pub key: BTreeMap<String, String>,
    /// A hash of the content that the relay has read. A row with the same key and another hash was either updated, or
    /// inserted later. This is `None` if the key was taken from the table instead of an event.
    pub hash: Option<String>,
}

impl KeyColumns {
    /// Returns the JSON of a row's [`RowKey`], or `None` if a key column is missing, NULL or not UTF-8. `cell` looks up a
    /// column by name.
    pub(crate) fn key_of<'a>(&self, cell: impl Fn(&str) -> Option<Value<'a>>) -> Option<Box<str>> {
        let text = |name: &str| match cell(name)? {
            Value::Text(bytes) => Some(bytes),
            Value::Null | Value::Unchanged | Value::Binary(_) => None,
        };
        let entry = |name: &String| Some((name.clone(), str::from_utf8(text(name)?).ok()?.to_owned()));
        let key = self.key.iter().map(entry).collect::<Option<_>>()?;
        // The `postgres` crate computes the same hash in SQL.
        let mut hash = Sha256::new();
        for name in &self.content {
            hash.update(text(name).unwrap_or(&[0xff]));
            hash.update([0]);
        }
        let hash = Some(hex::encode(&hash.finalize()[..8]));
        let row = RowKey { table: self.table.clone(), oid: self.oid, key, hash };
        serde_json::to_string(&row).ok().map(Box::from)
    }
}
