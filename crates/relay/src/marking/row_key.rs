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
    /// The column with the event's id, which stands in for a key that a migration has replaced.
    pub id: Option<String>,
    /// The columns that make up its event, in the order of the table.
    pub content: Vec<String>,
    /// The word of [`RowKey::origins`] for each column of the key and of the content.
    pub origins: BTreeMap<String, String>,
}

/// Identifies an outbox row. It is stored as JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowKey {
    /// The table's name in SQL, which survives the restore of a dump.
    pub table: String,
    /// The table's OID, which survives a change of its name.
    pub oid: u32,
    /// The printed value of each key column. It is empty if the row had neither a key nor an id when it was inserted.
    pub key: BTreeMap<String, String>,
    /// A hash of the content that the relay has read. A row with the same key and another hash was either updated, or
    /// inserted later. This is `None` if the key was taken from the table instead of an event, or if the row was too
    /// large to be read.
    pub hash: Option<String>,
    /// In place of [`Self::hash`], the hash that the row had when the key was taken from the table.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub adopted_hash: Option<String>,
    /// The hashed columns, so that a new mapping or column does not look like new content. Release 0.8 did not list them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub columns: Option<Vec<String>>,
    /// What identifies each column after it was renamed: one word for each of [`Self::columns`], and then for each column of
    /// [`Self::key`]. The `postgres` crate defines the words. Releases before 0.10 neither write nor read this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origins: Option<String>,
    /// The value of [`KeyColumns::id`]. It can be omitted if it is part of the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
}

impl KeyColumns {
    /// Returns [`RowKey::origins`] for these columns.
    pub fn origins_of<'a>(&self, names: impl Iterator<Item = &'a String>) -> Option<String> {
        let words: Option<Vec<&str>> = names.map(|name| self.origins.get(name).map(String::as_str)).collect();
        words.map(|words| words.join(" "))
    }

    /// Returns the JSON of a row's [`RowKey`]. `cell` looks up a column by name. A row that is older than the table's key
    /// is identified by its id.
    pub(crate) fn key_of<'a>(&self, cell: impl Fn(&str) -> Option<Value<'a>>) -> Box<str> {
        let text = |name: &str| match cell(name)? {
            Value::Text(bytes) => Some(bytes),
            _ => None,
        };
        let entry = |name: &String| Some((name.clone(), str::from_utf8(text(name)?).ok()?.to_owned()));
        let key: Option<BTreeMap<_, _>> = self.key.iter().map(entry).collect();
        let key = key.unwrap_or_else(|| self.id.iter().filter_map(entry).collect());
        let id = self.id.as_ref().filter(|name| !key.contains_key(*name)).and_then(entry);
        let columns: Vec<_> = self.content.iter().filter(|name| cell(name).is_some()).cloned().collect();
        let is_whole = !columns.iter().any(|name| matches!(cell(name), Some(Value::Omitted(_))));
        // The `postgres` crate computes the same hash in SQL.
        let mut hash = Sha256::new();
        for name in &columns {
            hash.update(text(name).unwrap_or(&[0xff]));
            hash.update([0]);
        }
        let row = RowKey {
            table: self.table.clone(),
            oid: self.oid,
            origins: self.origins_of(columns.iter().chain(key.keys())),
            key,
            hash: is_whole.then(|| hex::encode(&hash.finalize()[..8])),
            adopted_hash: None,
            columns: Some(columns),
            id: id.map(|(_, value)| value),
        };
        serde_json::to_string(&row).expect("strings and numbers can be written as JSON").into()
    }
}
