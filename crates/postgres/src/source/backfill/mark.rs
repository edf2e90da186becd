//! Builds the SQL that recognizes and writes the mark with which an application's own poller recorded what it had sent.

use postrider_relay::EpochUnit;

use crate::error::{FatalProblem, Reason};
use crate::source::backfill::outbox_table::{NUMBERS, Outbox, TIMES};
use crate::sql::quote::{comma_list, double_quoted, literal};
use crate::sql::target::Marking;

const BOOLEAN: u32 = 16;

/// A [`Marking`] for one table.
pub(crate) struct Mark {
    /// A condition that holds if the row `o` still has to be sent.
    pub(crate) is_unmarked: String,
    /// The SET clause that marks a row, or `None` if the row is deleted instead.
    assignment: Option<String>,
}

impl Mark {
    pub(crate) fn find(outbox: &Outbox, marking: &Marking) -> Result<Self, FatalProblem> {
        let Some(name) = marking.column() else {
            return Ok(Self { is_unmarked: "true".to_owned(), assignment: None });
        };
        let unsuitable = || {
            let what = format!("the table {} has no suitable column {name:?}", outbox.name);
            let why = "outbox.published_at must be a timestamp, a boolean, or a number with a unit such as \
                sent_at::epoch_ms; a status column also needs outbox.published_value and outbox.unpublished_values";
            FatalProblem::new(Reason::MissingColumn, what, why)
        };
        let column = outbox.find_column(name).ok_or_else(unsuitable)?;
        let (reference, type_id) = (column.reference(), column.type_id);
        let (is_unmarked, value) = match marking {
            Marking::Status { published, unpublished, .. } => {
                (is_any_of(&reference, unpublished), literal(published))
            }
            Marking::Fill(setting) => {
                let (test, value) = match EpochUnit::split(setting).1 {
                    None if type_id == BOOLEAN => ("is not true", "true".to_owned()),
                    None if TIMES.contains(&type_id) => ("is null", "now()".to_owned()),
                    Some(unit) if NUMBERS.contains(&type_id) => {
                        ("is null", format!("floor(extract(epoch from now()) * {})", unit.per_second))
                    }
                    _ => return Err(unsuitable()),
                };
                (format!("{reference} {test}"), value)
            }
            Marking::Delete => unreachable!("a deletion has no column"),
        };
        Ok(Self { is_unmarked, assignment: Some(format!("{} = {value}", double_quoted(name))) })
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

/// The literals have no cast, so they take the column's type, and the poller's partial index applies.
fn is_any_of(column: &str, values: &[Option<String>]) -> String {
    let literals = comma_list(values.iter().flatten().map(|value| literal(value)));
    let listed = (!literals.is_empty()).then(|| format!("{column} in ({literals})"));
    let null = values.contains(&None).then(|| format!("{column} is null"));
    let terms: Vec<String> = listed.into_iter().chain(null).collect();
    if terms.is_empty() { "false".to_owned() } else { format!("({})", terms.join(" or ")) }
}
