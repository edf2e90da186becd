//! Records that a slot may have skipped events of any table.
//!
//! Such a gap reaches from the last checkpoint to the present, and is stored with the cause `slot_replaced`. [`SlotGap`] names
//! everything that opens one. Every other gap concerns a table or a polling trigger, and is stored by `postrider.store_gaps`.
//! The comment at the top of `sql/coverage.sql` lists the callers of that function.

use postrider_relay::Lsn;

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;

/// Why a slot may have skipped events.
#[derive(Clone, Copy)]
pub(crate) enum SlotGap {
    /// A new slot takes the place of the recorded one. This is part of the statement that records it.
    Recreated,
    /// A slot of another cluster or timeline, or a moved one, is recorded as it is. This is part of the statement that does so.
    Adopted { has_same_xids: bool },
    /// The outbox was empty before the set-up began, but has rows that may be older than the source.
    EarlyRows,
    /// Another client has moved the slot.
    Moved,
    /// A recovery is about to keep or replace a slot that has failed a check.
    Recovering,
    /// The slot is about to be advanced to this position, past WAL that was written without the publication.
    Unpublished { until: Lsn },
    /// Decoding from this `restart_lsn` lacks its snapshot. The position is stored with the gap.
    MissingSnapshot(Lsn),
    /// The server was promoted, and nothing proves that the slot decodes every transaction.
    Unproven,
}

impl SlotGap {
    /// The SQL assignments that add the gap to the row `r` of `postrider.relay`. An open gap keeps its start. The checkpoint of
    /// another cluster says nothing about the rows here, so the gap then includes all of them.
    pub(crate) fn assignments(self) -> String {
        let has_same_xids = match self {
            Self::Recreated => "r.system_identifier = excluded.system_identifier",
            Self::Adopted { has_same_xids: false } | Self::EarlyRows => "false",
            _ => "true",
        };
        let note = match self {
            Self::MissingSnapshot(restart_lsn) => {
                format!(", coverage = coalesce(r.coverage, '{{}}') || '{{\"{NOTE}\": \"{restart_lsn}\"}}'")
            }
            _ => String::new(),
        };
        format!(
            "gap_from = case when {has_same_xids}
    then coalesce(r.gap_from, r.confirmed_xid, '0') else '0' end,
  gap_to = pg_current_xact_id(){note}"
        )
    }

    /// Records the gap in a statement of its own.
    pub(crate) async fn record(self, admin: &Admin, slot: &str) -> Result<(), Error> {
        let condition = match self {
            // A backfill that was copied after that position already includes these transactions.
            Self::Unpublished { until } => format!(" and (existing_lsn >= '{until}') is not true"),
            _ => String::new(),
        };
        let statement =
            format!("update postrider.relay r set {} where slot = $1{condition}", self.assignments());
        admin.execute("record the gap", Operation::Relay, &statement, slot).await.map(drop)
    }
}

/// The member of `postrider.relay.coverage` that has the position of the latest [`SlotGap::MissingSnapshot`].
const NOTE: &str = "without_snapshot";

/// Whether [`SlotGap::MissingSnapshot`] has been recorded for this position. That gap may have been closed since.
pub(crate) async fn is_missing_snapshot_recorded(
    admin: &Admin,
    slot: &str,
    restart_lsn: Lsn,
) -> Result<bool, Error> {
    let query = format!("select from postrider.relay where slot = $1 and coverage ->> '{NOTE}' = $2");
    admin.exists("look for the gap", Operation::Relay, &query, &[slot, &restart_lsn.to_string()]).await
}
