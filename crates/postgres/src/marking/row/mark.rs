//! Builds the SQL that recognizes and writes the mark with which an application's own poller recorded what it had sent.

use postrider_relay::EpochUnit;
use tokio_postgres::Row;

use crate::error::{FatalProblem, Reason};
use crate::outbox_table::{NUMBERS, Outbox, TEXTS, TIMES};
use crate::sql::quote::{double_quoted, literal};
use crate::sql::target::{FurtherMark, MarkValue, Marking};

const BOOLEAN: u32 = 16;

/// A [`Marking`] for one table.
pub struct Mark {
    /// A condition that holds if the row `o` still has to be sent.
    pub is_unmarked: String,
    /// A condition that holds if the row `o` has the mark. A row with a status that is not listed meets neither condition.
    pub is_marked: String,
    /// The SET clause that marks a row, or `None` if the row is deleted instead.
    assignment: Option<String>,
}

impl Mark {
    /// Builds the SQL of `marking` for a table, or explains why the table cannot be marked that way.
    pub fn find(outbox: &Outbox, marking: &Marking) -> Result<Self, FatalProblem> {
        let Some(name) = marking.column() else {
            return Ok(Self {
                is_unmarked: "true".to_owned(),
                is_marked: "false".to_owned(),
                assignment: None,
            });
        };
        let unsuitable = || {
            let what = format!("the table {} has no suitable column {name:?}", outbox.name);
            let why = "outbox.published_at must be a timestamp, a boolean, or a number with a unit such as \
                sent_at::epoch_ms; a status column also needs outbox.published_value and outbox.unpublished_values";
            FatalProblem::new(Reason::MissingColumn, what, why)
        };
        let column = outbox.find_column(name).ok_or_else(unsuitable)?;
        let (reference, type_id) = (column.reference(), column.type_id);
        let (is_unmarked, is_marked, value) = match marking {
            Marking::Status { published, unpublished, .. } => {
                let value = literal(published);
                (is_any_of(&reference, unpublished), format!("({reference} = {value}) is true"), value)
            }
            Marking::Fill(setting) if type_id == BOOLEAN && setting == name => {
                // The planner does not know that the two tests are equivalent, and the poller's index may have either.
                let is_false = if outbox.not_null.contains(&column.name) {
                    format!(" and not {reference}")
                } else {
                    String::new()
                };
                (
                    format!("({reference} is not true{is_false})"),
                    format!("{reference} is true"),
                    "true".to_owned(),
                )
            }
            Marking::Fill(setting) => {
                let value = now(type_id, EpochUnit::split(setting).1).ok_or_else(unsuitable)?;
                (format!("{reference} is null"), format!("{reference} is not null"), value)
            }
            Marking::Delete => unreachable!("a deletion has no column"),
        };
        Ok(Self { is_unmarked, is_marked, assignment: Some(format!("{} = {value}", double_quoted(name))) })
    }

    /// Makes [`Self::statement`] write these columns too.
    pub(crate) fn with_further(
        mut self,
        outbox: &Outbox,
        marks: &[FurtherMark],
    ) -> Result<Self, FatalProblem> {
        for FurtherMark { column, value } in marks {
            let value = outbox.find_column(column).and_then(|found| match value {
                MarkValue::Now(None) if TEXTS.contains(&found.type_id) => Some("now()".to_owned()),
                MarkValue::Now(unit) => now(found.type_id, *unit),
                MarkValue::Constant(text) => Some(literal(text)),
                MarkValue::Null => (!outbox.not_null.contains(column)).then(|| "null".to_owned()),
            });
            let Some(value) = value else {
                let what = format!("the table {} has no suitable column {column:?}", outbox.name);
                let why = "in outbox.published_also, now() needs a timestamp or a number with a unit such as \
                    sent_at::epoch_ms, and null needs a column that allows it";
                return Err(FatalProblem::new(Reason::MissingColumn, what, why));
            };
            self.assignment =
                self.assignment.map(|first| format!("{first}, {} = {value}", double_quoted(column)));
        }
        Ok(self)
    }

    /// A statement that marks the rows `o` of `table` that satisfy `condition`. It returns a row for each that it has changed,
    /// with `true` if that row is now marked. A trigger may have restored the old value.
    pub(crate) fn statement(&self, table: &str, condition: &str) -> String {
        match &self.assignment {
            Some(assignment) => format!(
                "update {table} o set {assignment} where {condition} returning ({}) is not true",
                self.is_unmarked
            ),
            None => format!("delete from {table} o where {condition} returning true"),
        }
    }

    /// The locking clause for the rows of [`Self::statement`]. It skips those that the application has locked.
    pub(crate) fn lock(&self) -> &'static str {
        if self.assignment.is_some() { "for no key update skip locked" } else { "for update skip locked" }
    }
}

/// The current time for a column of this type, if it can hold one.
fn now(type_id: u32, unit: Option<EpochUnit>) -> Option<String> {
    match unit {
        None => TIMES.contains(&type_id).then(|| "now()".to_owned()),
        Some(unit) => NUMBERS
            .contains(&type_id)
            .then(|| format!("floor(extract(epoch from now()) * {})", unit.per_second)),
    }
}

/// Each value has its own term and takes the column's type, so that the planner can combine the poller's partial indexes.
fn is_any_of(column: &str, values: &[Option<String>]) -> String {
    let term = |value: &Option<String>| match value {
        Some(value) => format!("{column} = {}", literal(value)),
        None => format!("{column} is null"),
    };
    let terms: Vec<String> = values.iter().map(term).collect();
    if terms.is_empty() { "false".to_owned() } else { format!("({})", terms.join(" or ")) }
}

/// Counts the changed rows that are now marked.
pub(crate) fn count_marks(changed: &[Row]) -> u64 {
    changed.iter().filter(|row| row.get::<_, Option<bool>>(0) == Some(true)).count() as u64
}
