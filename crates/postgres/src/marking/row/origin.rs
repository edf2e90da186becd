//! Finds the columns of a receipt in a table that a migration has changed since.
//!
//! A renamed column keeps its number. A column that was copied to a new one keeps its name or its role in the mapping. This only
//! chooses the columns to compare: a row is marked only if their values have the receipt's hash.

use std::fmt;

use postrider_relay::RowKey;

/// What identifies a column besides its name. It is stored as `number` or `number:role`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Origin {
    /// The column's `attnum`.
    pub(super) number: i16,
    /// The index in [`postrider_relay::Role::ALL`] of the first role that is mapped to the whole column.
    pub(super) role: Option<usize>,
}

impl Origin {
    fn parse(word: &str) -> Option<Self> {
        let (number, role) = word.split_once(':').unwrap_or((word, ""));
        Some(Self { number: number.parse().ok()?, role: role.parse().ok() })
    }

    /// The origins of the hashed columns, followed by those of the key. Receipts of releases before 0.10 have none.
    fn all_of(receipt: &RowKey) -> Vec<Self> {
        receipt.origins.iter().flat_map(|words| words.split(' ')).map_while(Self::parse).collect()
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.role {
            Some(role) => write!(out, "{}:{role}", self.number),
            None => write!(out, "{}", self.number),
        }
    }
}

/// A column that the table has now.
pub(super) struct PresentColumn {
    pub(super) name: String,
    pub(super) origin: Origin,
    /// Whether it is part of the content of new events.
    pub(super) is_mapped: bool,
}

/// The columns that a table has now, in their order.
pub(crate) struct Layout {
    pub(super) oid: u32,
    pub(super) columns: Vec<PresentColumn>,
}

impl Layout {
    /// Returns the present name of each column that `receipt` has hashed, or `None` for one that was dropped.
    pub(crate) fn hashed_columns(&self, receipt: &RowKey) -> Vec<Option<&str>> {
        let (names, origins) = (receipt.columns.as_deref().unwrap_or_default(), Origin::all_of(receipt));
        let mut found: Vec<_> = names
            .iter()
            .enumerate()
            .map(|(at, name)| self.successor(receipt, name, origins.get(at).copied()))
            .collect();
        // The columns that have left no trace are paired, in order, with those that the mapping has gained.
        for at in 0..found.len() {
            let can_replace = |column: &&PresentColumn| {
                column.is_mapped
                    && origins.get(at).is_none_or(|origin| origin.role == column.origin.role)
                    && !found.contains(&Some(column.name.as_str()))
            };
            if found[at].is_none() {
                found[at] = self.columns.iter().find(can_replace).map(|column| column.name.as_str());
            }
        }
        found
    }

    /// Returns `receipt` with the present names of its key's columns, if they all still exist.
    pub(crate) fn with_renamed_key(&self, receipt: &RowKey) -> Option<RowKey> {
        let origins = Origin::all_of(receipt);
        let origins = origins.get(receipt.columns.as_ref()?.len()..)?;
        if origins.is_empty() || origins.len() != receipt.key.len() {
            return None;
        }
        let entries =
            receipt.key.values().zip(origins).map(|(value, origin)| {
                Some((self.with_number(receipt, *origin)?.name.clone(), value.clone()))
            });
        Some(RowKey { key: entries.collect::<Option<_>>()?, ..receipt.clone() })
    }

    /// The column that has taken the place of `name`. A mapped one is preferred, because a migration may keep an unused copy.
    fn successor(&self, receipt: &RowKey, name: &str, origin: Option<Origin>) -> Option<&str> {
        let role = origin.and_then(|origin| origin.role);
        let candidates = [
            self.columns.iter().find(|column| role.is_some() && column.origin.role == role),
            origin.and_then(|origin| self.with_number(receipt, origin)),
            self.columns.iter().find(|column| column.name == name),
        ];
        candidates
            .into_iter()
            .flatten()
            .min_by_key(|column| !column.is_mapped)
            .map(|column| column.name.as_str())
    }

    /// A table that was created again, as by a restore, has numbers of its own.
    fn with_number(&self, receipt: &RowKey, origin: Origin) -> Option<&PresentColumn> {
        self.columns.iter().find(|column| receipt.oid == self.oid && column.origin.number == origin.number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses words of the form `name=origin`. A name that begins with `_` is not mapped.
    fn layout(oid: u32, columns: &str) -> Layout {
        let column = |word: &str| {
            let (name, origin) = word.split_once('=').unwrap();
            PresentColumn {
                name: name.to_owned(),
                origin: Origin::parse(origin).unwrap(),
                is_mapped: !name.starts_with('_'),
            }
        };
        Layout { oid, columns: columns.split(' ').map(column).collect() }
    }

    fn receipt() -> RowKey {
        let json = r#"{"table": "t", "oid": 1, "key": {"id": "7", "tenant": "a"},
            "columns": ["id", "body", "tenant"], "origins": "1:0 2:4 3 1:0 3"}"#;
        serde_json::from_str(json).unwrap()
    }

    #[test]
    fn a_column_is_found_by_its_role_its_number_or_its_name() {
        for (migration, oid, columns, expected) in [
            ("renamed and added", 1, "a=1:0 b=2:4 c=3 new=4", "a b c"),
            ("renamed before the mapping follows", 1, "id=1:0 _b=2 _c=3", "id _b _c"),
            ("names exchanged", 1, "id=1:0 tenant=2:4 body=3", "id tenant body"),
            ("copied beside the originals", 1, "id=1:0 _b=2 _t=3 tenant=4 b=5:4", "id b tenant"),
            ("dropped and added", 1, "id=1:0 new=4:6", "id - -"),
            ("a new table", 2, "new=1:6 c=2 b=3:4 a=4:0", "a b c"),
        ] {
            let layout = layout(oid, columns);
            let found: Vec<_> =
                layout.hashed_columns(&receipt()).iter().map(|name| name.unwrap_or("-")).collect();
            assert_eq!(found.join(" "), expected, "{migration}");
        }
    }

    #[test]
    fn a_key_is_renamed_only_within_the_same_table() {
        let key = |oid, columns| {
            layout(oid, columns).with_renamed_key(&receipt()).map(|row| serde_json::json!(row.key))
        };
        assert_eq!(key(1, "z=1:0 y=3"), Some(serde_json::json!({"z": "7", "y": "a"})));
        assert_eq!(key(1, "z=1:0 y=4"), None);
        assert_eq!(key(2, "z=1:0 y=3"), None);
    }
}
