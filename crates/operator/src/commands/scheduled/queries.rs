//! Queries behind `postrider scheduled`. Scheduled events are rows of `postrider.quarantine`.

use postrider_postgres::quarantine::filter::Condition;
use postrider_postgres::quarantine::view::{document, event_json, query_quarantine, unreadable};
use postrider_postgres::sql::position::position;
use postrider_postgres::sql::state::RowState::{Cancelled, Scheduled};
use postrider_postgres::{Admin, Error, Filter, ParkedEvent};
use postrider_relay::Position;
use tokio_postgres::types::Type;

use crate::decisions::requests::Withdrawal;

const WHAT: &str = "list the scheduled events";

/// Returns the events at these positions that are still scheduled, each with its due time in RFC 3339 format.
pub(crate) async fn scheduled_events(
    admin: &Admin,
    slot: &str,
    positions: &[Position],
) -> Result<Vec<(ParkedEvent, String)>, Error> {
    let mut condition = Condition::of_slot(slot);
    condition.at_positions(positions);
    let statement = format!(
        r#"select {}, coalesce(to_char(q.due_at at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"'), q.due_at::text, '')
           from postrider.quarantine q where {} and q.state = {Scheduled} order by q.due_at, q.commit_lsn, q.index"#,
        event_json(Some(1024)),
        condition.text()
    );
    let found = query_quarantine(admin, WHAT, &statement, &condition).await?;
    found.iter().map(|row| Ok((document(row, 0)?, row.get(1)))).collect()
}

/// The result of [`Cancellation::run`].
#[derive(Clone, Debug)]
pub(crate) struct Cancellation {
    /// The number of matching events.
    pub(crate) events: u64,
    /// The number of events that were cancelled.
    pub(crate) cancelled: u64,
    /// The cancelled events that were already due, so that a running relay may have read them.
    pub(crate) due: Vec<Position>,
    /// The decision, whose result the caller can wait for.
    pub(crate) withdrawal: Withdrawal,
}

impl Cancellation {
    /// Cancels exactly the matching events of this relay, or only counts them.
    pub(crate) async fn run(
        admin: &Admin,
        slot: &str,
        filter: &Filter,
        dry_run: bool,
    ) -> Result<Self, Error> {
        let condition = Condition::of_pending(slot, filter);
        let cancelled = if dry_run {
            "0::bigint"
        } else {
            "postrider.cancel_stored($1, array_agg(commit_lsn), array_agg(index))"
        };
        let statement = format!(
            "select count(*) as events, {cancelled} as cancelled, now() as at from postrider.quarantine q where {}",
            condition.text()
        );
        let rows = query_quarantine(admin, "cancel the events", &statement, &condition).await?;
        let [events, cancelled] =
            ["events", "cancelled"].map(|column| rows[0].get::<_, i64>(column).cast_unsigned());
        // This needs a second statement, because the time must be after the commit.
        let mut condition = Condition::of_slot(slot);
        let withdrawal = Withdrawal { at: rows[0].get("at") };
        let changed_at = condition.add(withdrawal.at, Type::TIMESTAMPTZ);
        let statement = format!(
            "select q.commit_lsn, q.index from postrider.quarantine q
             where {} and q.due_at <= now() and (q.state = {Cancelled} and q.changed_at = {changed_at}
               or q.command_id in (select id from postrider.command where requested_at = {changed_at}))",
            condition.text()
        );
        let due = query_quarantine(admin, "cancel the events", &statement, &condition).await?;
        let due = due.iter().map(|row| position(row, 0)).collect::<Result<_, _>>().map_err(unreadable)?;
        Ok(Self { events, cancelled, due, withdrawal })
    }
}
