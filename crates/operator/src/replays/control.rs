//! Starts, follows and cancels a replay. Its id is that of its `start_replay` request.

use postrider_postgres::connect::client::Parameter;
use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::quarantine::view::SCAN_TIMEOUT;
use postrider_postgres::{Admin, Error};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

const START: &str = "
insert into postrider.command (verb, argument) values ('start_replay', jsonb_build_object('slot', $1)) returning id";

/// Returns the id of a new replay.
pub(crate) async fn start_replay(admin: &Admin, slot: &str) -> Result<i64, Error> {
    Ok(admin.query("start the replay", Operation::Operate, START, &[slot]).await?[0].get("id"))
}

/// Deletes the record of a replay that has settled, because there is nothing left to cancel.
pub(crate) async fn finish_replay(admin: &Admin, id: i64) -> Result<(), Error> {
    let statement = format!("delete from postrider.command where id = {id}");
    admin.batch("finish the replay", Operation::Operate, &statement).await
}

/// Cancels one replay, or all that have been started. Returns false if there is none.
pub(crate) async fn cancel_replay(admin: &Admin, slot: &str, id: Option<i64>) -> Result<bool, Error> {
    let id = id.map(|id| id.to_string());
    let parameters = [Some(slot), id.as_deref()];
    Ok(!admin
        .query_nullable("cancel the replay", Operation::Operate, include_str!("cancel.sql"), &parameters)
        .await?
        .is_empty())
}

/// Returns how many events the relay has finished, how many of those were unrouted, and whether the replay has
/// been cancelled. The counts can be too high after the relay has restarted.
pub(crate) async fn replay_progress(admin: &Admin, slot: &str, id: i64) -> Result<(u64, u64, bool), Error> {
    let rows = admin
        .query(
            "follow the replay",
            Operation::Operate,
            include_str!("progress.sql"),
            &[slot, &id.to_string()],
        )
        .await?;
    Ok(rows.first().map_or((0, 0, false), |row| {
        let count = |column| row.get::<_, i64>(column).cast_unsigned();
        (count("done"), count("unrouted"), row.get("is_cancelled"))
    }))
}

/// Whether the relay has delivered, dropped or stored this number of the replay's events.
pub(crate) async fn has_handled_replay(
    admin: &Admin,
    slot: &str,
    id: i64,
    events: u64,
) -> Result<bool, Error> {
    let statement = "select from postrider.relay where slot = $1 and (replays #>> array[$2, 'handled'])::bigint >= $3::bigint";
    admin
        .exists(
            "follow the replay",
            Operation::Operate,
            statement,
            &[slot, &id.to_string(), &events.to_string()],
        )
        .await
}

/// Whether the relay has stored events of this replay that it has yet to send. They are spilled, follow a retrying
/// event of their aggregate, or are scheduled and already due.
pub(crate) async fn has_waiting_replay_rows(admin: &Admin, slot: &str, id: i64) -> Result<bool, Error> {
    Ok(!stored_rows(admin, include_str!("has_waiting_rows.sql"), slot, id).await?.is_empty())
}

/// Returns the number of this replay's events that are not due yet, and the number that were cancelled.
pub(crate) async fn unsent_replay_rows(admin: &Admin, slot: &str, id: i64) -> Result<(u64, u64), Error> {
    let rows = stored_rows(admin, include_str!("count_unsent_rows.sql"), slot, id).await?;
    let count = |column| rows.first().map_or(0, |row| row.get::<_, i64>(column).cast_unsigned());
    Ok((count("scheduled"), count("cancelled")))
}

async fn stored_rows(admin: &Admin, statement: &str, slot: &str, id: i64) -> Result<Vec<Row>, Error> {
    let parameters: [Parameter<'_>; 2] = [(&slot, Type::TEXT), (&id, Type::INT8)];
    admin.query_within("follow the replay", Operation::Operate, SCAN_TIMEOUT, statement, &parameters).await
}
