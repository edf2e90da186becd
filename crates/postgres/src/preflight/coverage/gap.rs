//! A gap is a range of transactions whose outbox rows may be missing from the stream.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::preflight::coverage::full_xid;
use crate::sql::quote::literal;

/// A range of transactions whose rows may not have been delivered. Serialized in `status --json`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Gap {
    /// Why coverage is not proven.
    pub cause: GapCause,
    /// The outbox table as it was configured, or `None` for all tables.
    pub table: Option<String>,
    /// The OID of the table or partition that holds the rows, or `None` for all.
    pub relation: Option<u32>,
    /// The current name of that relation, or `None` if it has been dropped.
    pub name: Option<String>,
    /// The first transaction ID. 0 means that any row may be affected.
    pub from: u64,
    /// The first transaction ID after the gap, once it is recorded.
    pub to: Option<u64>,
    /// When the gap was recorded.
    pub at: Option<String>,
}

/// A gap whose remaining rows have been sent.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Repaired {
    #[serde(flatten)]
    pub(super) gap: Gap,
    /// Rows may have been deleted. Otherwise the gap is only watched until the statistics are complete.
    #[serde(default)]
    pub(super) is_lost: bool,
}

/// What opened a gap.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum GapCause {
    /// The slot was lost, replaced or moved, or may have skipped events for another reason.
    SlotReplaced,
    /// The publication, or the table's membership in it, changed.
    PublicationChanged,
    /// Another table took the outbox's name.
    TableReplaced,
    /// A table was added to `outbox.table` with rows, or the relay did not read it for a time.
    TableAdded,
    /// A table that may have had rows became a partition.
    PartitionAttached,
    /// A table or partition was unlogged or foreign.
    NotLogged,
    /// The polling trigger was disabled or dropped.
    TriggerChanged,
    /// A later release recorded the gap.
    #[serde(other)]
    Unknown,
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let table = self.table.as_deref().unwrap_or("the outbox");
        let name = self.name.as_deref().unwrap_or("a dropped table");
        match self.cause {
            GapCause::SlotReplaced => write!(f, "an earlier slot may not have delivered its last events"),
            GapCause::PublicationChanged => write!(f, "the publication of {table} was changed"),
            GapCause::TableReplaced => write!(f, "{table} was replaced by another table"),
            GapCause::TableAdded if self.from > 0 => write!(f, "the relay did not read {table} for a time"),
            GapCause::TableAdded => write!(f, "{table} had rows before the relay began to read it"),
            GapCause::PartitionAttached => {
                write!(f, "{name} may have had rows before it was attached to {table}")
            }
            GapCause::NotLogged => write!(f, "rows of {name} may not have been written to the WAL"),
            GapCause::TriggerChanged => write!(f, "the polling trigger of {table} was disabled or dropped"),
            GapCause::Unknown => write!(f, "rows of {table} may not have been delivered"),
        }
    }
}

impl Gap {
    /// An SQL condition that holds if the row `o` may be in the gap. `time` is the row's event time, and
    /// `checkpoint` is the slot's.
    ///
    /// An UPDATE or a table rewrite gives a row a newer `xmin`. A row past the end of the gap is therefore excluded
    /// only if its table has had neither since, according to statistics that have not been reset by a crash, a
    /// promotion or a command. Statistics arrive late, so the row must also be older than the checkpoint. An event time
    /// that is not after the gap includes the row in any case.
    pub(crate) fn condition(&self, time: Option<&str>, checkpoint: u64) -> String {
        let (xid, from) = (full_xid("o.xmin"), self.from);
        let mut terms = vec![if from == 0 { "true".to_owned() } else { format!("{xid} >= {from}") }];
        terms.extend(self.relation.map(|oid| format!("o.tableoid = {oid}")));
        if let (Some(to), Some(at), Some(time)) = (self.to, &self.at, time) {
            let relations = self.relation.map_or("relkind = 'r'".to_owned(), |oid| format!("oid = {oid}"));
            terms.push(format!(
                "({xid} < {to} or {xid} >= {checkpoint} or ({time} > {at}::timestamptz) is not true
                  or (select not current_setting('track_counts')::boolean or {STATISTICS_SINCE} >= {at}::timestamptz)
                  or o.tableoid = any (array(select oid from pg_class where {relations}
                    and (pg_stat_get_tuples_updated(oid) > 0 or (postrider.table_history(oid)).stored >= {to}))))",
                at = literal(at)
            ));
        }
        format!("({})", terms.join(" and "))
    }
}

/// An SQL expression for the time since which this server has counted every update in the database.
const STATISTICS_SINCE: &str = "greatest(pg_postmaster_start_time(), pg_last_xact_replay_timestamp(),
    (select stats_reset from pg_stat_archiver),
    (select stats_reset from pg_stat_database where datname = current_database()))";

/// Statements that lock the slot's row and replace its gaps with `expression` for each gap `g` that satisfies
/// `keep`.
pub(crate) fn update_gaps(slot: &str, expression: &str, keep: &str) -> String {
    let slot = literal(slot);
    format!(
        "select from postrider.relay where slot = {slot} for update;
         select postrider.store_gaps({slot}, jsonb_agg({expression}))
         from jsonb_array_elements(postrider.recorded_gaps({slot})) g where {keep}"
    )
}
