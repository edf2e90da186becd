//! Starts, follows and cancels a replay. Its id is that of its `start_replay` request.

use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::connect::admin::Admin;
use crate::connect::client::Parameter;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::operator::quarantine_view::SCAN_TIMEOUT;
use crate::preflight;
use crate::preflight::inspect::SourceFacts;
use crate::preflight::relay_row;
use crate::preflight::schema_level::SchemaLevel;
use crate::sql::target::RelayTarget;

const START: &str = "
insert into postrider.command (verb, argument) values ('start_replay', jsonb_build_object('slot', $1)) returning id";

/// Whether the active relay understands the replay requests of release 0.2. An older one cannot follow or cancel a replay,
/// and would send a replay for one queue to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplaySupport {
    /// It does, or no relay is active.
    Full,
    /// The relay polls and does not show its version, and one of release 0.2 has polled before.
    Unknown,
    /// The relay or the schema is older.
    Basic,
}

impl ReplaySupport {
    /// Since release 0.2, a relay stores the positions that it acknowledges, or else the timeline on which it polls.
    pub async fn of(admin: &Admin, target: &RelayTarget) -> Result<Self, Error> {
        let inspection = preflight::inspect(admin, target).await?;
        let stores_positions = format!(
            "select from postrider.relay r where slot = $1 and {} is not null",
            relay_row::acknowledged(admin)
        );
        let (what, slot) = ("check the relay's version", [target.slot()]);
        Ok(match inspection.source() {
            source if !source.is_active() => Self::Full,
            SourceFacts::Wal(_)
                if admin.exists(what, Operation::Operate, &stores_positions, &slot).await? =>
            {
                Self::Full
            }
            SourceFacts::Polling(poller) if poller.relay_version.is_some() => Self::Full,
            SourceFacts::Polling(_) if inspection.record.as_ref().is_some_and(|row| row.timeline != 0) => {
                Self::Unknown
            }
            _ => Self::Basic,
        })
    }
}

/// Returns the id of a new replay, or `None` if the schema is too old to track replays.
pub async fn start_replay(admin: &Admin, slot: &str) -> Result<Option<i64>, Error> {
    if SchemaLevel::read(admin).await? < SchemaLevel::SCHEDULING {
        return Ok(None);
    }
    let rows = admin.query("start the replay", Operation::Operate, START, &[slot]).await?;
    Ok(rows.first().map(|row| row.get("id")))
}

/// Deletes the record of a replay that has settled, because there is nothing left to cancel.
pub async fn finish_replay(admin: &Admin, id: i64) -> Result<(), Error> {
    let statement = format!("delete from postrider.command where id = {id}");
    admin.batch("finish the replay", Operation::Operate, &statement).await
}

/// Cancels one replay, or all that have been started. Returns false if there is none.
pub async fn cancel_replay(admin: &Admin, slot: &str, id: Option<i64>) -> Result<bool, Error> {
    let id = id.map(|id| id.to_string());
    let parameters = [Some(slot), id.as_deref()];
    Ok(!admin
        .query_nullable("cancel the replay", Operation::Operate, include_str!("cancel.sql"), &parameters)
        .await?
        .is_empty())
}

/// Returns how many events the relay has finished, how many of those were unrouted, and whether the replay has
/// been cancelled. The counts can be too high after the relay has restarted.
pub async fn replay_progress(admin: &Admin, slot: &str, id: i64) -> Result<(u64, u64, bool), Error> {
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

/// Whether the relay has delivered, dropped or stored this number of the replay's events. A relay before release 0.4 does
/// not tell.
pub async fn has_handled_replay(admin: &Admin, slot: &str, id: i64, events: u64) -> Result<bool, Error> {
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
pub async fn has_waiting_replay_rows(admin: &Admin, slot: &str, id: i64) -> Result<bool, Error> {
    Ok(!stored_rows(admin, include_str!("has_waiting_rows.sql"), slot, id).await?.is_empty())
}

/// Returns the number of this replay's events that are not due yet, and the number that were cancelled.
pub async fn unsent_replay_rows(admin: &Admin, slot: &str, id: i64) -> Result<(u64, u64), Error> {
    let rows = stored_rows(admin, include_str!("count_unsent_rows.sql"), slot, id).await?;
    let count = |column| rows.first().map_or(0, |row| row.get::<_, i64>(column).cast_unsigned());
    Ok((count("scheduled"), count("cancelled")))
}

async fn stored_rows(admin: &Admin, statement: &str, slot: &str, id: i64) -> Result<Vec<Row>, Error> {
    let parameters: [Parameter<'_>; 2] = [(&slot, Type::TEXT), (&id, Type::INT8)];
    admin.query_within("follow the replay", Operation::Operate, SCAN_TIMEOUT, statement, &parameters).await
}

/// Whether a relay holds the slot or the lease.
pub async fn has_active_relay(admin: &Admin, target: &RelayTarget) -> Result<bool, Error> {
    Ok(preflight::inspect(admin, target).await?.source().is_active())
}
