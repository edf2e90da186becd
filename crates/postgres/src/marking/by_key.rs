//! Marks the rows that receipts name.
//!
//! A row that still has the content of its event is marked at once. Any other row was either updated or is a new one that
//! reuses the key. It is marked once the relay has passed it, because a new row has then been delivered, stored or filtered.

use std::collections::{BTreeMap, BTreeSet};

use postrider_relay::internal::RowKey;
use tokio_postgres::Row;

use super::progress::RelayProgress;
use super::receipts::Outcome;
use super::row::key::TableKey;
use super::selection::record_lost_receipts;
use super::table::{Table, isolate_failures, place};
use crate::error::Error;
use crate::preflight::schema_level::SchemaLevel;

/// Returns a row if a relay other than $1 may read the table with OID $2. An old schema lacks the column `coverage`.
const IS_SHARED: &str = "select from postrider.relay r
    where r.slot <> $1 and (to_jsonb(r) -> 'coverage' -> 'relations' ? $2) is not false";

/// A receipt's key, with its index in the batch.
type Item<'a> = (usize, &'a RowKey);

/// Marks the rows, and returns an outcome for each key. A key of another table waits for a relay that lists it.
pub(super) async fn mark(
    tables: &[Table<'_>],
    keys: &[Option<RowKey>],
    progress: &mut RelayProgress,
) -> Vec<Outcome> {
    let mut outcomes = vec![Outcome::Done; keys.len()];
    let mut groups = BTreeMap::<_, Vec<Item<'_>>>::new();
    for (at, key) in keys.iter().enumerate().filter_map(|(at, key)| Some((at, key.as_ref()?))) {
        let by_name = tables.iter().position(|table| table.outbox.name.to_string() == key.table);
        if let Some(table) = by_name.or_else(|| tables.iter().position(|table| table.outbox.oid == key.oid)) {
            groups.entry((table, key.key.keys().collect::<Vec<_>>())).or_default().push((at, key));
        } else {
            outcomes[at] = Outcome::Unlisted;
        }
    }
    for ((table, _), items) in groups {
        if let Err(error) = Box::pin(mark_group(&tables[table], &items, progress, &mut outcomes)).await {
            for (at, _) in items {
                outcomes[at] = Outcome::Failed(error.to_string());
            }
        }
    }
    outcomes
}

/// Marks rows of one table whose keys have the same columns.
async fn mark_group(
    table: &Table<'_>,
    items: &[Item<'_>],
    progress: &mut RelayProgress,
    outcomes: &mut [Outcome],
) -> Result<(), Error> {
    let (Table { admin, target, outbox, .. }, first) = (table, items[0].1);
    if let Some(column) = first.key.keys().find(|name| outbox.find_column(name).is_none()) {
        tracing::warn!(
            rows = items.len(),
            "delivered rows stay unmarked, because {} no longer has their key column {column}",
            outbox.name
        );
        return record_lost_receipts(admin, target.slot()).await;
    }
    let former_key = TableKey::on_columns(admin, target, outbox, first.key.keys().cloned().collect());
    let key = table.key.as_ref().filter(|key| key.describes(first)).unwrap_or(&former_key);
    let search = Search { table, key, from: key.join(admin, outbox).await? };
    let mut waiting = items.to_vec();
    if table.query(IS_SHARED, &[target.slot(), &outbox.oid.to_string()]).await?.is_empty() {
        let has_keys = SchemaLevel::read(admin).await? >= SchemaLevel::RECEIPTS;
        let is_stored = if has_keys { key.is_named_in("quarantine", "true") } else { "false".to_owned() };
        search.mark_if(&format!("c.is_same and not {is_stored}"), items, outcomes).await?;
        waiting.retain(|(at, _)| outcomes[*at] == Outcome::Waiting);
    }
    if !waiting.is_empty() {
        search.mark_if(&progress.finished_rows(table).await?, &waiting, outcomes).await?;
    }
    Ok(())
}

/// Looks up rows by one key.
struct Search<'a> {
    table: &'a Table<'a>,
    key: &'a TableKey,
    from: String,
}

impl Search<'_> {
    /// Marks the rows of `items` that satisfy the SQL condition `is_ready`, and sets the outcomes of all items.
    async fn mark_if(
        &self,
        is_ready: &str,
        items: &[Item<'_>],
        outcomes: &mut [Outcome],
    ) -> Result<(), Error> {
        let ready = self.find(is_ready, items, outcomes).await?;
        let rows: Vec<_> = ready.iter().map(|(_, row)| row).collect();
        let written = self.table.write(&rows).await?;
        if written.rows == rows.iter().map(|row| place(row)).collect::<BTreeSet<_>>().len() as u64 {
            return Ok(());
        }
        // Only a second look shows which rows were skipped.
        for (at, row) in self.find(is_ready, items, outcomes).await? {
            outcomes[at] = Outcome::Failed(written.errors.get(&place(&row)).cloned().unwrap_or_else(|| {
                format!(
                    "a row of {} is locked by another transaction, or a trigger undoes its mark",
                    self.table.outbox.name
                )
            }));
        }
        Ok(())
    }

    /// Returns the rows that can be marked, each with the index of its item. Sets the outcomes as if they were marked.
    async fn find(
        &self,
        is_ready: &str,
        items: &[Item<'_>],
        outcomes: &mut [Outcome],
    ) -> Result<Vec<(usize, Row)>, Error> {
        let Self { table, key, from } = self;
        let (is_unmarked, is_marked) = (&table.mark.is_unmarked, &table.mark.is_marked);
        // If the key is not unique, only the content identifies a row, and the poller's index may be the only one.
        let candidates =
            if key.is_unique { format!("not ({is_marked})") } else { format!("{is_unmarked} and c.is_same") };
        let statement = &format!(
            "select {}, given.number, c.is_same, ({is_unmarked}) is true as is_listed, ({is_ready}) is true as is_ready
             from {from}, lateral (select (given.row_key ->> 'hash' = {}) is true offset 0) c (is_same) where {candidates}",
            table.select_list(),
            key.hash
        );
        let (found, failed) = isolate_failures(items, |items| async move {
            let keys: Vec<_> = items.iter().map(|(_, key)| key).collect();
            let rows = table.query(statement, &[&serde_json::json!(keys).to_string()]).await?;
            let index =
                |row: &Row| Some(items.get(usize::try_from(row.get::<_, i64>("number") - 1).ok()?)?.0);
            Ok(rows.into_iter().filter_map(|row| Some((index(&row)?, row))).collect())
        })
        .await?;
        for (at, _) in items {
            outcomes[*at] = Outcome::Done;
        }
        for ((at, _), error) in failed {
            outcomes[*at] = Outcome::Failed(error);
        }
        let mut ready = Vec::new();
        for (at, row) in found.into_iter().filter(|(_, row)| row.get("is_same") || table.is_selected(row)) {
            match (row.get("is_listed"), row.get("is_ready")) {
                (true, true) => ready.push((at, row)),
                (true, false) => outcomes[at] = Outcome::Waiting,
                (false, _) => {
                    outcomes[at] = Outcome::Failed(format!(
                        "a row of {} has a status that outbox.unpublished_values does not list",
                        table.outbox.name
                    ));
                }
            }
        }
        Ok(ready)
    }
}
