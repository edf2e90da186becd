//! Stores each position before it is acknowledged. The row in `postrider.relay` then answers two questions:
//!
//! - Has another client moved the slot? It has if the slot is beyond `acknowledged_lsn`, even if the relay was killed.
//!
//! - Where does streaming resume? After a restart or a promotion the slot can be behind what was delivered, and `resume`
//!   says how far that is. `acknowledged_lsn` cannot serve for this, because it is only an upper bound: release 0.2.0
//!   stores predicted positions in it.
//!
//! Skipping to `resume` is safe because its update is written after the WAL that it refers to, and after the quarantine
//! rows and gaps of those events. A standby, a backup or a restored server that has the update has all of that too. Only a
//! row that was copied logically, as by `pg_dump`, could refer to other WAL, and [`ORIGIN`] rules that out. Earlier
//! releases leave `resume` alone, so after a downgrade it is merely old.

use postrider_relay::Lsn;
use tokio_postgres::SimpleQueryMessage;

use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight::relay_row;
use crate::preflight::schema_level::SchemaLevel;
use crate::source::failover::history::TimelineHistory;
use crate::sql::quote::literal;

const WHAT: &str = "store the slot's position";

/// An SQL expression for the row `r` that changes with the cluster, when the table is restored, and when any release
/// records another slot.
const ORIGIN: &str =
    "concat_ws('/', r.system_identifier, pg_relation_filenode(r.tableoid), extract(epoch from r.created_at))";

const NEXT_XID: &str = "pg_snapshot_xmax(pg_current_snapshot())::text::bigint";

/// Selects the process whose transaction has locked the row of slot $1.
const LOCK_HOLDER: &str = "
select l.pid from postrider.relay r join pg_locks l on l.transactionid = r.xmax and l.granted
where r.slot = $1 and l.pid is not null";

/// The assignments that store `delivered`, and allow the slot to be at `limit` if that is higher.
fn assignments(level: SchemaLevel, delivered: Lsn, limit: &str) -> String {
    let limit = format!("greatest({limit}, '{delivered}'::pg_lsn)");
    let bound = format!("acknowledged_lsn = {limit}, delivered_lsn = {limit} - 1");
    if level < SchemaLevel::TIMERS {
        return bound;
    }
    format!(
        "{bound}, resume = jsonb_build_object('lsn', '{delivered}', 'timeline', r.timeline, 'origin', {ORIGIN})"
    )
}

impl Admin {
    /// Returns the position below which every event is delivered, and stores it if necessary. The slot may be
    /// acknowledged up to there without [`Self::store_position`]. Call it before streaming, once the recovery loop has
    /// accepted the slot.
    #[doc(hidden)]
    pub async fn start_storing_positions(&self, slot: &str, history: &TimelineHistory) -> Result<Lsn, Error> {
        let level = SchemaLevel::read(self).await?;
        if level < SchemaLevel::SCHEDULING {
            return Ok(Lsn(0));
        }
        let (limit, is_in_place) = (relay_row::limit(), relay_row::is_in_place());
        let (resume, acknowledged) =
            (level.or_null(SchemaLevel::TIMERS, "r.resume"), relay_row::ACKNOWLEDGED);
        let read = format!(
            "select s.confirmed_flush_lsn::text, p.lsn::text, p.timeline, 
               coalesce({acknowledged} = greatest({limit}, p.lsn), false)
             from postrider.relay r join pg_replication_slots s on {is_in_place}
             left join jsonb_to_record({resume}) p (lsn pg_lsn, timeline integer, origin text)
               on p.origin = {ORIGIN} and p.lsn <= pg_current_wal_flush_lsn()
             where r.slot = $1"
        );
        // Without a row, another client has taken the slot since it was checked.
        let row = self.query(WHAT, Operation::Relay, &read, &[slot]).await?.pop();
        let row = row.ok_or(Error::Standby { pid: None })?;
        let lsn = |column| row.get::<_, Option<&str>>(column)?.parse::<Lsn>().ok();
        let timeline = row.get::<_, Option<i32>>(2).unwrap_or_default().cast_unsigned();
        let stored = lsn(1).filter(|lsn| history.includes(timeline, *lsn));
        let delivered = stored.max(lsn(0)).unwrap_or_default();
        // Usually nothing changes, and then a lock on the row cannot delay the start.
        if row.get(3) && (stored == Some(delivered) || level < SchemaLevel::TIMERS) {
            return Ok(delivered);
        }
        let update = format!(
            "update postrider.relay r set {} from pg_replication_slots s where r.slot = $1 and {is_in_place} and {}",
            assignments(level, delivered, &limit),
            relay_row::COMMITS_LOCALLY
        );
        match self.execute(WHAT, Operation::Relay, &update, slot).await? {
            0 => Err(Error::Standby { pid: None }),
            _ => Ok(delivered),
        }
    }

    /// Durably stores `position`, which the caller is about to acknowledge through the walsender `pid`. Nothing is
    /// stored until `init` has upgraded the schema of release 0.1.
    ///
    /// If `synchronous_standby_names` matches the relay, pass `is_synchronous`. The commit then waits for the real
    /// standbys, so that the acknowledgement confirms no commit that they lack.
    ///
    /// If no other WAL was written after `position`, this returns what [`Self::next_xid`] will return until another
    /// transaction ends.
    #[doc(hidden)]
    pub async fn store_position(
        &self,
        slot: &str,
        pid: i32,
        position: Lsn,
        is_synchronous: bool,
    ) -> Result<Option<i64>, Error> {
        let read =
            format!("select {}, {NEXT_XID}, pg_current_wal_insert_lsn() = '{position}'", SchemaLevel::SQL);
        let before = &self.query(WHAT, Operation::Relay, &read, &[]).await?[0];
        let (level, next_xid, is_at_end) =
            (SchemaLevel(before.get(0)), before.get::<_, i64>(1), before.get(2));
        if level < SchemaLevel::SCHEDULING {
            return Ok(None);
        }
        let (name, synchronous) = (literal(slot), if is_synchronous { "on" } else { "local" });
        // The row is locked first, because the walsender may lose the slot during the wait.
        let statements = format!(
            "set local synchronous_commit = {synchronous};
             set local lock_timeout = '1s';
             select from postrider.relay where slot = {name} for no key update;
             update postrider.relay r set {} where slot = {name}
               and exists (select from pg_replication_slots where slot_name = {name} and active_pid = {pid})
             returning pg_current_xact_id()",
            assignments(level, position, "r.acknowledged_lsn")
        );
        let answer = self.0.client.raw.simple_query(&statements);
        let answer = match self.with_timeout(WHAT, Operation::Relay, QUERY_TIMEOUT, answer).await {
            Err(error) if error.is_conflict() => {
                let holder = self.query(WHAT, Operation::Relay, LOCK_HOLDER, &[slot]).await?.pop();
                let holder = holder
                    .map_or("another session".to_owned(), |row| format!("pid {}", row.get::<_, i32>(0)));
                return Err(Error::outage(WHAT, format!("{holder} has locked the row in postrider.relay")));
            }
            answer => answer?,
        };
        let own_xid = answer.iter().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => row.try_get(0).ok()??.parse::<i64>().ok(),
            _ => None,
        });
        let own_xid =
            own_xid.ok_or_else(|| Error::outage(WHAT, "the row in postrider.relay was not updated"))?;
        Ok((is_at_end && own_xid == next_xid).then_some(own_xid + 1))
    }

    /// The id after that of the latest transaction that has ended.
    #[doc(hidden)]
    pub async fn next_xid(&self) -> Result<i64, Error> {
        Ok(self.query(WHAT, Operation::Relay, &format!("select {NEXT_XID}"), &[]).await?[0].get(0))
    }
}
