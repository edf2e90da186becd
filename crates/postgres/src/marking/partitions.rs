//! Finds marks that would be sent as new events.
//!
//! An update that moves a row to another partition is a delete and an insert, both in the WAL and for the polling trigger.
//! Only a filter that excludes marked rows keeps the relay from sending that insert.

use postrider_relay::filter_matches;
use tokio_postgres::Row;

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::sql::target::{MarkValue, Marking, RelayTarget, TableName};

/// What the catalog says about the columns of a partitioned table. It has no columns if the table is not partitioned.
#[derive(Debug)]
pub struct Partitioning(Vec<Row>);

impl Partitioning {
    /// Reads the catalog, which needs no privilege on the table.
    pub async fn read(admin: &Admin, table: &TableName) -> Result<Self, Error> {
        let (statement, names) =
            (include_str!("partitions/columns.sql"), [table.schema.as_str(), &table.table]);
        admin.query("read the partition key", Operation::Operate, statement, &names).await.map(Self)
    }

    /// Whether writing this column can move a row to another partition.
    pub fn depends_on(&self, column: &str) -> bool {
        self.column(column).is_some_and(|row| row.get("is_partition_key"))
    }

    /// The items of `outbox.only` that select a row until this time or boolean is set. Returns `None` if a new row has it set.
    pub fn filter_for(&self, column: &str) -> Option<Vec<String>> {
        let values: Vec<&str> = self.column(column)?.get::<_, Option<_>>("unset_values")?;
        Some(values.iter().map(|value| format!("{column}={value}")).collect())
    }

    fn column(&self, name: &str) -> Option<&Row> {
        self.0.iter().find(|row| row.get::<_, &str>("name") == name)
    }

    /// Whether `outbox.only` ignores every row whose `column` has `value`.
    fn is_filtered(&self, target: &RelayTarget, column: &str, value: Option<&str>) -> bool {
        let type_id: u32 = self.column(column).map_or(0, |row| row.get("type_id"));
        let mut filters = target.filter_values().filter(|(filtered, _)| *filtered == column).peekable();
        filters.peek().is_some() && filters.all(|(_, text)| !filter_matches(type_id, value, text))
    }
}

/// Stands for the current time or for true. No useful filter names a particular time.
const SET: Option<&str> = Some("true");

/// Returns a problem for each table in which the relay would send its own marks.
pub async fn check_partition_keys(admin: &Admin, target: &RelayTarget) -> Result<Vec<FatalProblem>, Error> {
    let (written, mut problems) = (written_values(target), Vec::new());
    if written.is_empty() {
        return Ok(problems);
    }
    for table in target.tables() {
        let partitioning = Partitioning::read(admin, table).await?;
        let Some(moving) = written.iter().find(|(column, _)| partitioning.depends_on(column)) else {
            continue;
        };
        if written.iter().any(|(column, value)| partitioning.is_filtered(target, column, *value)) {
            continue;
        }
        let what = format!(
            "{table} is partitioned by its column {:?}, so a mark that moves a row sends its event twice",
            moving.0
        );
        // The application may fill any other column of `outbox.published_also` at the insert.
        let mut candidates = [&written[0], moving].into_iter().filter(|(_, value)| *value == SET);
        let why = match candidates.find_map(|(column, _)| partitioning.filter_for(column)) {
            Some(filter) => format!("if every new row matches it, add the filter outbox.only = {filter:?}"),
            None => "record the delivery in another column, use outbox.delete_published, or turn marking off"
                .to_owned(),
        };
        problems.push(FatalProblem::new(Reason::ExistingRows, what, why));
    }
    Ok(problems)
}

/// Each column that marking writes, with its value. The mark comes first.
fn written_values(target: &RelayTarget) -> Vec<(&str, Option<&str>)> {
    let mark = match &target.marking {
        Some(Marking::Status { published, .. }) => Some(published.as_str()),
        _ => SET,
    };
    let further = target.further_marks.iter().map(|further| match &further.value {
        MarkValue::Now(_) => SET,
        MarkValue::Constant(text) => Some(text.as_str()),
        MarkValue::Null => None,
    });
    target.marked_columns().zip(std::iter::once(mark).chain(further)).collect()
}
