//! Marks the rows that the relays have passed, for a table without a unique key and for a schema without receipts.
//!
//! This infers delivery from transaction ids. An update gives a row a new id, so the recorded ranges and the event time must
//! exclude every row that may have been left out.

use super::progress::RelayProgress;
use super::receipts::BATCH;
use super::skipped::undecided_rows;
use super::table::{Table, Written, place};
use crate::error::Error;

/// Bounds the memory for the rows of one scan.
const ROWS_MAX: usize = 100_000;

pub(super) async fn mark(table: &Table<'_>, progress: &mut RelayProgress) -> Result<Written, Error> {
    let Table { admin, target, outbox, .. } = table;
    let unmarked = format!("from {} o where {}", outbox.from(), table.mark.is_unmarked);
    let mut all = Written::default();
    // Reading the progress writes WAL, which an idle outbox should not cause.
    if table.query(&format!("select {unmarked} limit 1"), &[]).await?.is_empty() {
        return Ok(all);
    }
    let finished = progress.finished_rows(table).await?;
    let undecided = undecided_rows(admin, target.slot(), outbox).await?.unwrap_or_else(|| "false".to_owned());
    let search = format!("select {} {unmarked} and {finished} and not {undecided}", table.select_list());
    loop {
        let mut rows = Vec::new();
        table
            .for_each_selected(&search, |row| {
                if rows.len() < ROWS_MAX && !all.errors.contains_key(&place(&row)) {
                    rows.push(row);
                }
            })
            .await?;
        let before = all.rows;
        for batch in rows.chunks(BATCH) {
            let written = table.write(&batch.iter().collect::<Vec<_>>()).await?;
            all.rows += written.rows;
            all.errors.extend(written.errors);
        }
        if rows.len() < ROWS_MAX || all.rows == before {
            return Ok(all);
        }
    }
}
