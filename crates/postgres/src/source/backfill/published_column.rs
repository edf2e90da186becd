//! The column `outbox.published_at`, in which an application's own poller recorded what it had sent.

use postrider_relay::EpochUnit;

use super::outbox_table::{NUMBERS, Outbox};
use crate::error::{FatalProblem, Reason};
use crate::sql::quote::double_quoted;

const BOOLEAN: u32 = 16;
/// `date`, `timestamp` and `timestamptz`.
const TIMES: [u32; 3] = [1082, 1114, 1184];

/// SQL fragments for the column of one table.
pub(crate) struct PublishedColumn {
    /// A condition that holds if the row `o` is not marked.
    pub(crate) is_unmarked: String,
    /// The SET clause that marks a row.
    pub(crate) assignment: String,
}

impl PublishedColumn {
    pub(crate) fn find(outbox: &Outbox, setting: &str) -> Result<PublishedColumn, FatalProblem> {
        let (name, unit) = EpochUnit::split(setting);
        let type_id = outbox.find_column(name).map(|column| column.type_id);
        let (test, value) = match (type_id, unit) {
            (Some(BOOLEAN), None) => ("is not true", "true".to_owned()),
            (Some(id), None) if TIMES.contains(&id) => ("is null", "now()".to_owned()),
            (Some(id), Some(unit)) if NUMBERS.contains(&id) => {
                ("is null", format!("floor(extract(epoch from now()) * {})", unit.per_second))
            }
            _ => {
                let what = format!("the table {} has no suitable column {name:?}", outbox.name);
                let why = "outbox.published_at must be a timestamp, a boolean, or a number with a unit such as \
                    sent_at::epoch_ms";
                return Err(FatalProblem::new(Reason::MissingColumn, what, why));
            }
        };
        let column = double_quoted(name);
        Ok(PublishedColumn {
            is_unmarked: format!("o.{column} {test}"),
            assignment: format!("{column} = {value}"),
        })
    }
}
