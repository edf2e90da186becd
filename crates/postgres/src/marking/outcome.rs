//! What can become of a receipt, and how one is reported that ends without a mark.

use tracing::warn;

use super::history::History;
use crate::connect::admin::Admin;
use crate::error::Error;

/// The result of one attempt to apply a receipt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The row is marked, or needs no mark.
    Done,
    /// No row has the key, or only that of another event.
    Missing,
    /// The application has given the row a status that is not listed, so there is nothing left to do.
    MovedOn,
    /// The receipt can never be applied, and its row is left out.
    Dropped(DropCause),
    /// A relay may still need the row.
    Waiting,
    /// The relay does not read the table, as during a deployment that renames or removes it.
    Unlisted,
    /// The budget of the pass was spent before its turn.
    Postponed,
    Failed(String),
}

impl Outcome {
    /// Whether the receipt is deleted.
    pub(super) fn is_final(&self) -> bool {
        matches!(self, Self::Done | Self::Missing | Self::MovedOn | Self::Dropped(_))
    }

    /// Whether the row is left out.
    pub(super) fn is_dropped(&self) -> bool {
        matches!(self, Self::Dropped(_))
    }

    pub(super) fn error(&self) -> Option<&str> {
        if let Self::Failed(error) = self { Some(error) } else { None }
    }
}

/// Why a receipt is deleted although its row is not marked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DropCause {
    /// The row has another hash. That proves neither that its content was sent, nor that it was not.
    ChangedContent,
    UnusableKey,
    UnlistedTable,
    TooMany,
}

impl DropCause {
    /// Records and logs that rows of `table` are left out. Call it before their receipts are deleted.
    pub(super) async fn report(self, admin: &Admin, slot: &str, table: &str, rows: u64) -> Result<(), Error> {
        History::update(admin, slot, |history| {
            history.has_dropped_receipts = true;
            history.note_untracked_deliveries();
        })
        .await?;
        let what = match self {
            Self::ChangedContent => {
                format!(
                    "rows of {table} stay unmarked, because they were changed after their events were read, by an update \
                     or a migration"
                )
            }
            Self::UnusableKey => {
                format!(
                    "delivered rows stay unmarked, because {table} no longer has their key column or its values"
                )
            }
            Self::UnlistedTable => {
                format!("delivered rows stay unmarked, because the relay no longer reads {table}")
            }
            Self::TooMany => "too many rows wait for their mark, so the oldest will stay unmarked".to_owned(),
        };
        warn!(rows, "{what}; they are left out, see \"Rows that were left out\" in the manual");
        Ok(())
    }
}
