//! Matches outbox rows with the quarantine rows that record their events.
//!
//! A row that is read from the outbox again gets a new position, so only its id can show that the event is already
//! stored, delivered, discarded or cancelled. A doubtful match counts as none, because a wrong one would lose an event.

use std::collections::BTreeMap;

use postrider_relay::Role;

use crate::connect::admin::Admin;
use crate::connect::client::text_parameters;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::outbox_table::{Outbox, UUID};
use crate::preflight;
use crate::source::backfill::COPY_TIMEOUT;
use crate::sql::quote::literal;
use crate::sql::state::HAS_REPLAY_HEADER;
use crate::sql::target::RelayTarget;

/// The quarantine rows of one relay, without the copies that replays have made.
pub struct Records {
    slot: String,
    has_several_tables: bool,
}

impl Records {
    /// Returns `None` if the relay has no quarantine row, which saves a look-up for each outbox row.
    pub async fn of(admin: &Admin, target: &RelayTarget) -> Result<Option<Self>, Error> {
        let slot = target.slot();
        let any = include_str!("has_records.sql");
        let has_rows = preflight::has_own_table(admin, "quarantine").await?
            && admin.exists("read the quarantine", Operation::Relay, any, &[slot]).await?;
        let has_several_tables = target.tables().len() > 1;
        Ok(has_rows.then(|| Self { slot: slot.to_owned(), has_several_tables }))
    }

    /// FROM and WHERE clauses that select the records `q` of the outbox row `o`. Returns `None` if the table has no id.
    pub fn of_row(&self, outbox: &Outbox) -> Option<String> {
        let id = outbox.id_text()?;
        let mut terms = vec![
            format!("q.slot = {}", literal(&self.slot)),
            format!("not {HAS_REPLAY_HEADER}"),
            "q.replay_id is null".to_owned(),
            format!("({}) is not true", Self::is_inserted_later(outbox)),
        ];
        // Other ids can recur in another table, or after a sequence was reset.
        if outbox.id_type() != Some(UUID) {
            terms.push(format!(
                "(q.aggregate_key is null or q.aggregate_id is not null
                  and (q.aggregate_type <> ({})::text or q.aggregate_id <> ({})::text) is not true)",
                outbox.part_value(Role::AggregateType),
                outbox.part_value(Role::AggregateId)
            ));
            let time = outbox.time().filter(|_| self.has_several_tables);
            terms.extend(time.map(|time| format!("(q.timestamp_s <> {}) is not true", unix_s(&time))));
        }
        // `offset 0` makes the planner use the indexes on the ids, whatever the statistics say about the slot.
        Some(format!(
            "from (select * from postrider.quarantine
                   where outbox_id = {id} or outbox_id is null and message_id = {id} offset 0) q
             where {}",
            terms.join(" and ")
        ))
    }

    /// An SQL condition that holds if the row `o` was inserted after the event of `q`, and therefore only reuses its id.
    fn is_inserted_later(outbox: &Outbox) -> String {
        if let Some(inserted_us) = outbox.inserted_us() {
            return format!("{inserted_us} > extract(epoch from q.committed_at) * 1000000");
        }
        let Some(time) = outbox.time() else { return "false".to_owned() };
        // A time after the commit does not prove a later insert, because the application's clock may be ahead. The row
        // is therefore a new event only if its time differs from that of the stored message, or if `emit` has recorded
        // a reuse of the id.
        let is_reused = "exists (select from postrider.cancellation c
               where c.outbox_id = q.outbox_id and c.reused and c.at > q.committed_at)";
        format!(
            "{time} > q.committed_at and ({is_reused} or q.timestamp_s is distinct from {})",
            unix_s(&time)
        )
    }
}

/// Counts the rows of the slot's last backfill that are in the quarantine table, for each state.
pub async fn stored_backfill_rows(admin: &Admin, slot: &str) -> Result<BTreeMap<String, u64>, Error> {
    let (what, statement, slot) = ("count the stored rows", include_str!("stored_rows.sql"), [slot]);
    let rows =
        admin.query_within(what, Operation::Relay, COPY_TIMEOUT, statement, &text_parameters(&slot)).await?;
    Ok(rows.iter().map(|row| (row.get("state"), row.get::<_, i64>("rows").cast_unsigned())).collect())
}

fn unix_s(time: &str) -> String {
    format!("floor(extract(epoch from ({time})::timestamptz))")
}
