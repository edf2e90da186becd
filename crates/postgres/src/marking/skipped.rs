//! Records which outbox rows a relay has passed without reading them. [`conditions`] recognizes those rows later.

mod conditions;

use super::history::History;
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight::coverage::gap::Gap;

pub(crate) use conditions::may_be_undecided;
pub(super) use conditions::undecided_rows;
pub use conditions::{
    is_after_skipped_ranges, may_be_given_up, may_be_older, may_be_skipped, may_have_changed,
    may_have_changed_after_reading,
};

const RECORD: &str = "record the skipped rows";

/// Rows that the relay does not send. They are recorded so that `find` does not report them as delivered.
///
/// A range is recorded by transaction ids. An update or a table rewrite gives a row a later id, so a row beyond the range
/// is judged by its event time, or else by the table's statistics.
#[derive(Clone, Copy, Debug)]
pub enum Skipped<'a> {
    /// All rows that exist now, which an operator has given up.
    Existing,
    /// All rows that exist now. Nobody has decided about them, so they must not be marked as published.
    Undecided,
    /// Like [`Self::Undecided`], but a row with a later transaction id and no event time counts as new.
    Unrecorded,
    /// The rows that exist now and are updated later. A backfill has left some rows out, which an update can make unsent again.
    UpdatedLater,
    /// The rows that were written since the relay's last checkpoint.
    SinceCheckpoint,
    /// The rows of a dismissed gap.
    Gap(&'a Gap),
}

/// A range that is about to be recorded.
struct NewRange<'a> {
    /// The table or partition, or `None` for all.
    relation: Option<u32>,
    /// The first transaction, or `None` for the relay's last checkpoint.
    from_xid: Option<u64>,
    /// The first transaction after the range, or `None` for the current one.
    to_xid: Option<u64>,
    /// When the range ended, or `None` for now.
    ended_at: Option<&'a str>,
    /// True if an operator has given up all older rows of all tables, and false if nobody has decided. With `None`, readers
    /// infer the decision from the bounds.
    given_up: Option<bool>,
}

impl<'a> Skipped<'a> {
    /// Stores the range in the relay's record.
    pub async fn record(self, admin: &Admin, slot: &str) -> Result<(), Error> {
        let range = self.range();
        let relation = range.relation.map(|oid| oid.to_string());
        let from = range.from_xid.map(|xid| xid.to_string());
        let to = range.to_xid.map(|xid| xid.to_string());
        let given_up = range.given_up.map(|given_up| given_up.to_string());
        let parameters = [
            Some(slot),
            relation.as_deref(),
            from.as_deref(),
            to.as_deref(),
            range.ended_at,
            given_up.as_deref(),
            matches!(self, Self::Gap(_)).then_some("true"),
        ];
        let statement = include_str!("skipped/record.sql");
        admin.query_nullable(RECORD, Operation::Relay, statement, &parameters).await.map(drop)
    }

    fn range(self) -> NewRange<'a> {
        let since_checkpoint =
            NewRange { relation: None, from_xid: None, to_xid: None, ended_at: None, given_up: None };
        let all_rows = NewRange { from_xid: Some(0), ..since_checkpoint };
        match self {
            Self::Existing => NewRange { given_up: Some(true), ..all_rows },
            Self::Undecided => NewRange { given_up: Some(false), ..all_rows },
            Self::Unrecorded => all_rows,
            // No transaction is below the end of this range, so only the event time selects its rows.
            Self::UpdatedLater => NewRange { to_xid: Some(0), given_up: Some(false), ..since_checkpoint },
            Self::SinceCheckpoint => since_checkpoint,
            Self::Gap(gap) => NewRange {
                relation: gap.relation,
                from_xid: Some(gap.from),
                to_xid: gap.to,
                ended_at: gap.at.as_deref(),
                given_up: (gap.relation.is_none() && gap.from == 0).then_some(true),
            },
        }
    }
}

/// Whether the relay has left out rows that no range describes.
pub async fn has_dropped_receipts(admin: &Admin, slot: &str) -> Result<bool, Error> {
    Ok(History::read(admin, slot).await?.is_some_and(|history| history.has_dropped_receipts))
}

/// Whether each row that the relay has ever sent has got a mark or a receipt.
pub async fn has_marked_all_sent_rows(admin: &Admin, slot: &str) -> Result<bool, Error> {
    let history = History::read(admin, slot).await?.filter(|history| !history.has_dropped_receipts);
    Ok(history.and_then(|history| history.marking).is_some_and(|marking| marking.since_set_up))
}
