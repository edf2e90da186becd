//! Decides by which columns the row of each receipt is looked up. A migration may have changed the key since its event was read.

use postrider_relay::Role;
use postrider_relay::internal::RowKey;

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
            Ok((table, key)) => match groups.iter_mut().find(|group| group.accepts(table, &key)) {
                Some(group) => {
                    group.keys.push(key);
                    group.indexes.push(at);
                }
                None => groups.push(Group { table, keys: vec![key], indexes: vec![at] }),
            },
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
        for ((at, key), outcome) in group.indexes.iter().zip(&group.keys).zip(results) {
            // A hash that cannot be computed again does not show that the content is unsent.
            let is_unknown = outcome == Outcome::Dropped(DropCause::ChangedContent)
                && key.columns.iter().flatten().any(|name| group.table.outbox.find_column(name).is_none());
            outcomes[*at] = if is_unknown { Outcome::Dropped(DropCause::DroppedColumn) } else { outcome };
        }
    }
    outcomes
}

/// Returns the receipt's table and a key whose columns exist there, or else the receipt's outcome.
fn locate<'a>(tables: &'a [Table<'a>], key: Option<&RowKey>) -> Result<(&'a Table<'a>, RowKey), Outcome> {
    let key = key.ok_or(Outcome::Dropped(DropCause::UnusableKey))?;
    let by_name = tables.iter().find(|table| table.outbox.name.to_string() == key.table);
    let table = by_name
        .or_else(|| tables.iter().find(|table| table.outbox.oid == key.oid))
        .ok_or(Outcome::Unlisted)?;
    if !key.key.is_empty() && key.key.keys().all(|name| table.outbox.find_column(name).is_some()) {
        return Ok((table, key.clone()));
    }
    match by_id(table, key) {
        Some(key) => Ok((table, key)),
        // The inference finds the row.
        None if table.unique_key().is_none() => Err(Outcome::Done),
        None => Err(Outcome::Dropped(DropCause::UnusableKey)),
    }
}

/// Replaces the key with the event's id. That need not be unique, so it identifies a row only together with a hash.
fn by_id(table: &Table<'_>, key: &RowKey) -> Option<RowKey> {
    let column = &table.outbox.mapped_column(Role::Id)?.name;
    let id = key.key.get(column).or(key.id.as_ref())?;
    let has_hash = key.hash.is_some() || key.adopted_hash.is_some();
    has_hash.then(|| RowKey { key: [(column.clone(), id.clone())].into(), ..key.clone() })
}

impl Group<'_> {
    fn accepts(&self, table: &Table<'_>, key: &RowKey) -> bool {
        let first = &self.keys[0];
        self.table.outbox.oid == table.outbox.oid
            && first.key.keys().eq(key.key.keys())
            && first.hash.is_some() == key.hash.is_some()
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
