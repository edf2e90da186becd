//! Stores each position before it is acknowledged. A slot beyond the stored position was therefore moved by another
//! client, even if the relay was killed.

use postrider_relay::Lsn;
use tokio_postgres::SimpleQueryMessage;

use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight::relay_row::{self, ACKNOWLEDGED};
use crate::sql::quote::literal;

const WHAT: &str = "store the slot's position";

/// How far the stored position may lie beyond the update that stores it. This covers the update's commit record (48
/// bytes) and the list of running transactions that the server logs afterwards (56 bytes). No event can be committed
/// within it, because the smallest insert takes 64 bytes after that commit record.
const OWN_WAL_BYTES: u64 = 112;

const HAS_COLUMN: &str =
    "select from pg_attribute where attrelid = 'postrider.relay'::regclass and attname = 'acknowledged_lsn'";

impl Admin {
    /// Stores where the slot stands. Call it before streaming. Returns the position up to which the slot may be
    /// acknowledged without [`Self::store_position`].
    #[doc(hidden)]
    pub async fn start_storing_positions(&self, slot: &str) -> Result<Lsn, Error> {
        if !self.exists(WHAT, Operation::Relay, HAS_COLUMN, &[]).await? {
            return Ok(Lsn(0));
        }
        let limit = format!("coalesce({}, s.confirmed_flush_lsn)", relay_row::limit());
        // Usually nothing changes, and then a lock on the row cannot delay the start.
        let row = format!("r.slot = {} and {}", literal(slot), relay_row::is_in_place());
        let statements = format!(
            "set local synchronous_commit = local;
             update postrider.relay r set acknowledged_lsn = {limit}, delivered_lsn = {limit} - 1
             from pg_replication_slots s where {row} and {ACKNOWLEDGED} is distinct from {limit};
             select acknowledged_lsn from postrider.relay r, pg_replication_slots s where {row}"
        );
        // Without a row, another client has taken the slot since it was checked.
        self.stored_position(&statements).await?.ok_or(Error::Standby { pid: None })
    }

    /// Durably stores `position`, which the caller is about to acknowledge through the walsender `pid`. Returns the
    /// position up to which it may acknowledge. That is below `position` if the walsender has lost the slot, and `None`
    /// if a long quarantine job has locked the row. Nothing is stored until `init` has upgraded the schema.
    ///
    /// Storing writes WAL, which must be acknowledged in turn. If nothing else has been written since `position`, the
    /// stored position therefore includes that WAL, so that an idle server comes to rest. The size of the update is not
    /// known in advance, so each attempt predicts it from the previous one.
    #[doc(hidden)]
    pub async fn store_position(&self, slot: &str, pid: i32, position: Lsn) -> Result<Option<Lsn>, Error> {
        let slot = literal(slot);
        let store = |lsn: &str| {
            format!(
                "update postrider.relay set acknowledged_lsn = {lsn}, delivered_lsn = {lsn} - 1 where slot = {slot}
                   and exists (select from pg_replication_slots where slot_name = {slot} and active_pid = {pid})"
            )
        };
        let (ahead, exact) =
            (store(&format!("start + (size + {OWN_WAL_BYTES})")), store(&format!("'{position}'::pg_lsn")));
        let statements = format!(
            "set local synchronous_commit = local;
             set local lock_timeout = '1s';
             do $$
             declare
               snapshot text := pg_current_snapshot();
               is_idle boolean := pg_current_wal_insert_lsn() = '{position}';
               start pg_lsn;
               size numeric := 0;
             begin
               if not exists ({HAS_COLUMN}) then
                 return;
               end if;
               -- Lock first, because the walsender may lose the slot during the wait.
               perform from postrider.relay where slot = {slot} for no key update;
               for attempt in 1..6 loop
                 exit when not is_idle;
                 start := pg_current_wal_insert_lsn();
                 {ahead};
                 if pg_current_wal_insert_lsn() = start + size then
                   -- A transaction that has committed in the meantime still holds its lock, or has left the snapshot.
                   exit when exists (
                     select from pg_locks where locktype = 'transactionid' and pid is distinct from pg_backend_pid());
                   exit when (select pg_current_snapshot()::text) <> snapshot;
                   return;
                 end if;
                 size := pg_current_wal_insert_lsn() - start;
               end loop;
               {exact};
             end $$;
             select case when exists ({HAS_COLUMN}) then {ACKNOWLEDGED} else '{position}' end
             from postrider.relay r where slot = {slot}"
        );
        match self.stored_position(&statements).await {
            Err(error) if error.is_conflict() => Ok(None),
            stored => stored,
        }
    }

    /// Runs `statements` as one transaction, and returns the position that they select.
    async fn stored_position(&self, statements: &str) -> Result<Option<Lsn>, Error> {
        let answer = self.0.client.raw.simple_query(statements);
        let answer = self.with_timeout(WHAT, Operation::Relay, QUERY_TIMEOUT, answer).await?;
        Ok(answer.iter().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => row.get(0)?.parse().ok(),
            _ => None,
        }))
    }
}
