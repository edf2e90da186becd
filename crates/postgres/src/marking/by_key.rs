//! Decides by which columns the row of each receipt is looked up. A migration may have changed the key since its event was read.
//!
//! If the key finds no row with that content, the relay also looks for the event's id, unless that is part of the key.
//! Without an index on the id or on the unmarked rows, this scans the table once for each such batch.

use postrider_relay::{Role, RowKey};

use super::apply::apply;
use super::budget::Budget;
use super::outcome::{DropCause, Outcome};
use super::progress::RelayProgress;
use super::row::key::TableKey;
use super::table::Table;
use crate::error::Error;

/// Receipts of one table whose keys have the same form, so that one statement finds their rows.
struct Group<'a> {
    table: &'a Table<'a>,
    keys: Vec<RowKey>,
    /// The index of each key in the batch.
    indexes: Vec<usize>,
    /// See [`Located::is_guess`].
    is_guess: bool,
}

/// A receipt's table, and a key whose columns exist there.
struct Located<'a> {
    table: &'a Table<'a>,
    key: RowKey,
    /// The key's column may have other values than the one that it replaces, so a row that is not found may still exist.
    is_guess: bool,
}

/// Marks the rows, and returns an outcome for each key. `None` stands for a malformed one.
pub(super) async fn mark(
    tables: &[Table<'_>],
    keys: &[Option<RowKey>],
    progress: &mut RelayProgress,
    budget: &mut Budget,
) -> Vec<Outcome> {
    let (mut outcomes, mut groups) = (vec![Outcome::Postponed; keys.len()], Vec::<Group<'_>>::new());
    for (at, key) in keys.iter().enumerate() {
        match locate(tables, key.as_ref()) {
            Ok(located) => {
                if let Some(group) = groups.iter_mut().find(|group| group.accepts(&located)) {
                    group.keys.push(located.key);
                    group.indexes.push(at);
                } else {
                    let Located { table, key, is_guess } = located;
                    groups.push(Group { table, keys: vec![key], indexes: vec![at], is_guess });
                }
            }
            Err(outcome) => outcomes[at] = outcome,
        }
    }
    for group in groups {
        if !budget.allows_statement() {
            break;
        }
        let results = Box::pin(group.mark(progress, budget)).await.unwrap_or_else(|error| {
            budget.count_failed_statement();
            vec![Outcome::Failed(error.to_string()); group.keys.len()]
        });
        for (at, outcome) in group.indexes.iter().zip(results) {
            outcomes[*at] = match outcome {
                Outcome::Missing if group.is_guess => without_key(group.table),
                Outcome::Dropped(cause) => drop_or_retry(group.table, cause),
                outcome => outcome,
            };
        }
    }
    outcomes
}

/// Keeps the receipt while the settings do not suit the table, because the next deployment may be able to apply it.
fn drop_or_retry(table: &Table<'_>, cause: DropCause) -> Outcome {
    match table.missing_column() {
        Some(column) => Outcome::Failed(format!(
            "the table {} has no column {column:?}; name the right column in the [outbox] section",
            table.outbox.name
        )),
        None => Outcome::Dropped(cause),
    }
}

/// The outcome of a receipt whose key is of no use. In a table without a unique key, the inference finds the row.
fn without_key(table: &Table<'_>) -> Outcome {
    if table.unique_key().is_none() { Outcome::Done } else { drop_or_retry(table, DropCause::UnusableKey) }
}

/// Decides how the receipt's row is looked up, or else returns the receipt's outcome.
fn locate<'a>(tables: &'a [Table<'a>], key: Option<&RowKey>) -> Result<Located<'a>, Outcome> {
    let key = key.ok_or(Outcome::Dropped(DropCause::UnusableKey))?;
    let by_name = tables.iter().find(|table| table.outbox.name.to_string() == key.table);
    let table = by_name
        .or_else(|| tables.iter().find(|table| table.outbox.oid == key.oid))
        .ok_or(Outcome::Unlisted)?;
    let with_id = RowKey { id: key.id.clone().or_else(|| id_in_key(table, key)), ..key.clone() };
    if !key.key.is_empty() && key.key.keys().all(|name| table.outbox.find_column(name).is_some()) {
        return Ok(Located { table, key: with_id, is_guess: false });
    }
    let renamed = table.key.as_ref().and_then(|present| present.content.layout.with_renamed_key(&with_id));
    if let Some(key) = renamed.or_else(|| by_id(table, key)) {
        return Ok(Located { table, key, is_guess: false });
    }
    let key = by_id(table, &with_id).ok_or_else(|| without_key(table))?;
    Ok(Located { table, key, is_guess: true })
}

/// The event's id, if the key has it under a former name of the id column.
fn id_in_key(table: &Table<'_>, receipt: &RowKey) -> Option<String> {
    let id = table.outbox.mapped_column(Role::Id).filter(|id| !receipt.key.contains_key(&id.name))?;
    let Some(listed) = &receipt.columns else {
        // Release 0.8 listed no columns, so any column of the key that is gone may have been the id.
        let lost = receipt.key.iter().find(|(name, _)| table.outbox.find_column(name).is_none());
        return lost.map(|(_, value)| value.clone());
    };
    let present = table.key.as_ref()?.content.layout.hashed_columns(receipt);
    let at = present.iter().position(|name| *name == Some(id.name.as_str()))?;
    receipt.key.get(&listed[at]).cloned()
}

/// Replaces the key with the event's id. That need not be unique, so it identifies a row only together with a hash.
fn by_id(table: &Table<'_>, key: &RowKey) -> Option<RowKey> {
    let column = &table.outbox.mapped_column(Role::Id)?.name;
    let id = key.key.get(column).or(key.id.as_ref())?;
    let has_hash = key.hash.is_some() || key.adopted_hash.is_some();
    has_hash.then(|| RowKey { key: [(column.clone(), id.clone())].into(), ..key.clone() })
}

impl Group<'_> {
    fn accepts(&self, Located { table, key, is_guess }: &Located<'_>) -> bool {
        let first = &self.keys[0];
        self.table.outbox.oid == table.outbox.oid
            && first.key.keys().eq(key.key.keys())
            && first.hash.is_some() == key.hash.is_some()
            && (first.oid, &first.columns, &first.origins) == (key.oid, &key.columns, &key.origins)
            && self.is_guess == *is_guess
    }

    async fn mark(&self, progress: &mut RelayProgress, budget: &mut Budget) -> Result<Vec<Outcome>, Error> {
        let Self { table, keys, .. } = self;
        let Table { admin, target, outbox, .. } = table;
        let columns = |keys: &[RowKey]| keys[0].key.keys().cloned().collect::<Vec<_>>();
        let former_key = TableKey::on_columns(admin, target, outbox, columns(keys));
        let key = table.key.as_ref().filter(|key| key.describes(&keys[0])).unwrap_or(&former_key);
        let mut result = Box::pin(apply(table, key, keys, progress, budget)).await;
        if let Ok(outcomes) = result {
            result = self.retry_by_id(outcomes, progress, budget).await;
        }
        match result {
            // A key column has a new type, which cannot hold the old values.
            Err(error) if error.is_about_a_value() => {
                budget.count_failed_statement();
                let ids: Option<Vec<_>> = keys.iter().map(|key| by_id(table, key)).collect();
                let keys = ids.as_ref().unwrap_or(keys);
                let key = TableKey::printed(admin, target, outbox, columns(keys));
                Box::pin(apply(table, &key, keys, progress, budget)).await
            }
            result => result,
        }
    }

    /// Looks for the rows that their keys have not found. A migration may have given the key's columns new values.
    async fn retry_by_id(
        &self,
        mut outcomes: Vec<Outcome>,
        progress: &mut RelayProgress,
        budget: &mut Budget,
    ) -> Result<Vec<Outcome>, Error> {
        let Table { admin, target, outbox, .. } = self.table;
        let Some(id) = outbox.mapped_column(Role::Id).filter(|id| !self.keys[0].key.contains_key(&id.name))
        else {
            return Ok(outcomes);
        };
        let (indexes, keys): (Vec<usize>, Vec<RowKey>) = (0..outcomes.len())
            .filter(|at| matches!(outcomes[*at], Outcome::Missing | Outcome::Dropped(_)))
            .filter_map(|at| Some((at, by_id(self.table, &self.keys[at])?)))
            .unzip();
        if keys.is_empty() {
            return Ok(outcomes);
        }
        let key = TableKey::on_columns(admin, target, outbox, vec![id.name.clone()]);
        let results = Box::pin(apply(self.table, &key, &keys, progress, budget)).await?;
        for (at, outcome) in
            indexes.into_iter().zip(results).filter(|(_, outcome)| *outcome != Outcome::Missing)
        {
            outcomes[at] = outcome;
        }
        Ok(outcomes)
    }
}
