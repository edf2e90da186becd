//! Counts and deletes the stored events of a relay that is being retired, for `slot drop` and `slot forget`.

use serde::Serialize;

use crate::connect::admin::Admin;
use crate::connect::client::text_parameters;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::operator::quarantine_view::SCAN_TIMEOUT;
use crate::preflight;
use crate::preflight::schema_level::SchemaLevel;
use crate::sql::state::RowState::{Scheduled, Waiting};
use crate::sql::state::{IS_DECISION, UNDELIVERED, WITHOUT_MESSAGE};

/// The numbers of events that a relay has stored and not sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct UnsentEvents {
    /// The number of events that have failed.
    pub quarantined: u64,
    /// The number of spilled events.
    pub waiting: u64,
    /// The number of scheduled events.
    pub scheduled: u64,
}

impl UnsentEvents {
    /// Counts the events of a slot.
    pub async fn count(admin: &Admin, slot: &str) -> Result<Self, Error> {
        Self::query(admin, slot, "q as (select state from postrider.quarantine where slot = $1)").await
    }

    /// Deletes the quarantine rows of a relay that has neither a record nor a slot, and counts the unsent ones. The rows of
    /// discarded and cancelled events only lose their messages, because a new relay of that name must not send them.
    pub async fn delete(admin: &Admin, slot: &str) -> Result<Self, Error> {
        let is_retired = "q.slot = $1 and not exists (select from postrider.relay where slot = $1)
            and not exists (select from pg_replication_slots where slot_name = $1 and database = current_database())";
        let further =
            if SchemaLevel::read(admin).await? >= SchemaLevel::ROUTES { ", further = null" } else { "" };
        let rows = format!(
            "kept as (update postrider.quarantine q set {WITHOUT_MESSAGE}{further} where {is_retired} and {IS_DECISION}),
             q as (delete from postrider.quarantine q where {is_retired} and not {IS_DECISION} returning state)"
        );
        Self::query(admin, slot, &rows).await
    }

    /// `rows` defines the common table expression `q` with the column `state`.
    async fn query(admin: &Admin, slot: &str, rows: &str) -> Result<Self, Error> {
        if !preflight::has_own_table(admin, "quarantine").await? {
            return Ok(Self::default());
        }
        let statement = format!(
            "with {rows}
             select count(*) filter (where state in {UNDELIVERED}), count(*) filter (where state = {Waiting}),
               count(*) filter (where state = {Scheduled}) from q"
        );
        let (what, slot) = ("look for the relay's stored events", [slot]);
        let found = admin
            .query_within(what, Operation::Relay, SCAN_TIMEOUT, &statement, &text_parameters(&slot))
            .await?;
        let [quarantined, waiting, scheduled] =
            [0, 1, 2].map(|column| found[0].get::<_, i64>(column).cast_unsigned());
        Ok(Self { quarantined, waiting, scheduled })
    }
}
