//! Writes marks so that a row that fails holds up no other.
//!
//! One statement marks all rows of a partition. If it fails, the server tries the rows singly and catches their errors, as far as
//! the [`Budget`] allows.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use super::budget::Budget;
use super::row::mark::count_marks;
use super::table::{Place, RowVersion, Table, mark_statement, place};
use crate::error::Error;
use crate::sql::quote::{literal, text_array};

/// The rows that one transaction tries singly. More than 64 subtransactions would slow down the snapshots of all sessions.
const SINGLE_ROWS: usize = 25;

/// The result of [`write_marks`].
#[derive(Default)]
pub(super) struct Written {
    /// The number of marked rows. After a failure, it can include a row that the application has changed at the same time.
    pub(super) rows: u64,
    /// Whether every row is certain to be marked.
    pub(super) is_complete: bool,
    /// The rows that have failed, each with the error of its partition's statement.
    pub(super) errors: BTreeMap<Place, String>,
    /// The rows for which the budget did not suffice.
    pub(super) postponed: BTreeSet<Place>,
}

/// Marks these rows, unless they are locked or have changed since they were selected. The budget goes to the first ones.
pub(super) async fn write_marks(
    table: &Table<'_>,
    rows: Vec<&RowVersion>,
    budget: &mut Budget,
) -> Result<Written, Error> {
    let statement = mark_statement(&table.outbox, &table.mark);
    let mut written = Written { is_complete: true, ..Written::default() };
    for (partition, rows) in by_partition(rows) {
        if !budget.allows_statement() {
            written.postpone(&rows);
            continue;
        }
        table.require_trusted_code().await?;
        let [ctids, xmins] = ctids_and_xmins(&rows).map(|texts| texts.join(" "));
        let error = match table.query(&statement, &[&partition.to_string(), &ctids, &xmins]).await {
            Ok(changed) => {
                written.rows += count_marks(&changed);
                written.is_complete &= count_marks(&changed) == rows.len() as u64;
                continue;
            }
            Err(error) => error.to_string(),
        };
        budget.count_failed_statement();
        written.is_complete = false;
        // An error that also occurs without any row is not caused by one.
        table.query(&statement, &["0", "", ""]).await?;
        for rows in rows.chunks(SINGLE_ROWS) {
            if !budget.allows_single_rows() {
                written.postpone(rows);
                continue;
            }
            let started = Instant::now();
            let failed = write_singly(table, &statement, partition, rows).await?;
            budget.count_single_rows(failed.len(), started.elapsed());
            written.rows += rows.len().saturating_sub(failed.len()) as u64;
            written.errors.extend(failed.into_iter().map(|place| (place, error.clone())));
        }
    }
    Ok(written)
}

impl Written {
    fn postpone(&mut self, rows: &[&RowVersion]) {
        self.is_complete = false;
        self.postponed.extend(rows.iter().map(|row| row.place.clone()));
    }
}

/// Runs `statement` for each row in a subtransaction, and returns the rows that are unchanged.
///
/// The transaction ends after a second, because it holds row locks. The order is random, so that a slow row does not always cut
/// off the same others.
async fn write_singly(
    table: &Table<'_>,
    statement: &str,
    partition: u32,
    rows: &[&RowVersion],
) -> Result<Vec<Place>, Error> {
    let [ctids, xmins] = ctids_and_xmins(rows).map(text_array);
    let block = format!(
        "declare
           one record;
         begin
           set constraints all immediate;
           for one in select * from unnest({ctids}, {xmins}) given (place, version) order by random() loop
             begin
               execute {} using '{partition}'::text, one.place, one.version;
             exception when others or assert_failure then
               null;
             end;
             exit when clock_timestamp() > statement_timestamp() + interval '1 s';
           end loop;
         end",
        literal(statement)
    );
    table.query(&format!("do {}", literal(&block)), &[]).await?;
    let unchanged = format!(
        "select o.tableoid, o.ctid::text from {} o
         where o.tableoid = {partition} and o.ctid = any ({ctids}::tid[]) and o.xmin::text = any ({xmins})",
        table.outbox.from()
    );
    Ok(table.query(&unchanged, &[]).await?.iter().map(place).collect())
}

/// Groups the distinct rows. The partitions are in the order of their first rows.
fn by_partition(rows: Vec<&RowVersion>) -> Vec<(u32, Vec<&RowVersion>)> {
    let (mut groups, mut seen) = (Vec::<(u32, Vec<&RowVersion>)>::new(), BTreeSet::new());
    for row in rows.into_iter().filter(|row| seen.insert(row.place.clone())) {
        let (partition, _) = row.place;
        match groups.iter_mut().find(|(other, _)| *other == partition) {
            Some((_, rows)) => rows.push(row),
            None => groups.push((partition, vec![row])),
        }
    }
    groups
}

fn ctids_and_xmins<'a>(rows: &[&'a RowVersion]) -> [Vec<&'a str>; 2] {
    [rows.iter().map(|row| &*row.place.1).collect(), rows.iter().map(|row| &*row.xmin).collect()]
}
