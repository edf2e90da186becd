//! What a relay without a session can wait for, and the cheap question that shows whether it still has to.

use postrider_relay::Lsn;
use tokio_postgres::Row;
use tokio_postgres::types::PgLsn;

use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::sqlstate::Operation;
use crate::error::{Error, Outage};
use crate::preflight::own_tables::check_own_tables;
use crate::preflight::relay_row;
use crate::preflight::source_kind::Source;
use crate::source::failover::{DeliveredPosition, is_recovery_locked};
use crate::source::wal::unsendable::unsendable_lock;
use crate::sql::quote::literal;

const WHAT: &str = "ask whether this relay must still wait";

/// Why an attempt has not started a session.
#[derive(Clone, Debug)]
pub enum Wait {
    /// Another relay reads the slot, creates it, or is blocked on it.
    Slot {
        /// Its server process.
        pid: i32,
        /// What it has delivered, if the slot has passed all checks.
        delivered: Option<DeliveredPosition>,
    },
    /// Another process has the recovery lock.
    Recovery,
    /// Another relay has the lease.
    Lease {
        /// The wait also ends when that relay has confirmed this position.
        until: Option<Lsn>,
    },
    /// Every walsender is in use, as this outage says.
    Walsender(Outage),
    /// The tables of polling need the repair that this outage describes.
    PollingTables(Outage),
}

impl Wait {
    /// The wait that an error of the WAL source suggests.
    pub fn after(error: &Error) -> Option<Self> {
        match error {
            Error::Standby { pid: Some(pid) } => Some(Self::Slot { pid: *pid, delivered: None }),
            Error::Standby { pid: None } => Some(Self::Recovery),
            Error::Outage(outage) if outage.is_too_many_connections() => {
                Some(Self::Walsender(outage.clone()))
            }
            Error::Outage(_) | Error::Stop(_) => None,
        }
    }

    /// The error that a full attempt would end with.
    pub fn into_error(self) -> Error {
        match self {
            Self::Slot { pid, .. } => Error::Standby { pid: Some(pid) },
            Self::Recovery | Self::Lease { .. } => Error::Standby { pid: None },
            Self::Walsender(outage) | Self::PollingTables(outage) => Error::Outage(outage),
        }
    }

    pub(super) fn is_outage(&self) -> bool {
        matches!(self, Self::Walsender(_) | Self::PollingTables(_))
    }

    /// Asks whether the cause is still there, and updates what is known to be delivered.
    pub(super) async fn persists(&mut self, admin: &Admin, slot: &str) -> Result<bool, Error> {
        match self {
            Self::Slot { pid, delivered } => has_slot(admin, slot, *pid, delivered.as_mut()).await,
            Self::Recovery => is_recovery_locked(admin, slot).await,
            Self::Lease { until } => {
                let confirmed = Source::Polling.confirmed_sql(slot);
                let is_behind =
                    until.map_or_else(|| "true".to_owned(), |end| format!("{confirmed} < '{end}'"));
                let question = format!(
                    "select exists (select from postrider.poller p where p.slot = {} and postrider.is_leased(p) and {is_behind})",
                    literal(slot)
                );
                Ok(ask(admin, &question).await?.get(0))
            }
            Self::Walsender(_) => {
                let question = format!(
                    "select count(*) >= current_setting('max_wal_senders')::integer
                       and exists (select from pg_replication_slots where slot_name = {} and not active)
                     from pg_stat_get_wal_senders()",
                    literal(slot)
                );
                Ok(ask(admin, &question).await?.get(0))
            }
            Self::PollingTables(outage) => {
                Ok(check_own_tables(admin).await.is_err_and(|error| error.to_string() == outage.message))
            }
        }
    }
}

/// Whether `pid` still has the slot. `delivered` follows the slot only up to the position that a relay has stored, because
/// any other client can move a slot without delivering anything.
async fn has_slot(
    admin: &Admin,
    slot: &str,
    pid: i32,
    delivered: Option<&mut DeliveredPosition>,
) -> Result<bool, Error> {
    let (name, limit) = (literal(slot), relay_row::limit());
    let question = format!(
        "select s.active_pid, s.confirmed_flush_lsn, pg_current_wal_lsn() as wal_lsn,
           (select (s.confirmed_flush_lsn > {limit}) is not true from postrider.relay r where r.slot = {name}) as is_in_place
         from (select) one left join pg_replication_slots s on s.slot_name = {name}"
    );
    let row = ask(admin, &question).await?;
    let holder = match row.get::<_, Option<i32>>("active_pid") {
        None => unsendable_lock(admin, slot).await?.map(|lock| lock.pid),
        reader => reader,
    };
    if let Some(delivered) = delivered {
        let position = |column: &str| row.get::<_, Option<PgLsn>>(column).map(|lsn| Lsn(lsn.into()));
        let (Some(true), Some(confirmed), Some(wal_end)) =
            (row.get("is_in_place"), position("confirmed_flush_lsn"), position("wal_lsn"))
        else {
            return Ok(false);
        };
        if confirmed > delivered.lsn {
            (delivered.lsn, delivered.quarantine_lsn) = (confirmed, wal_end);
        }
    }
    Ok(holder == Some(pid))
}

/// Runs a query for one row. Planning it costs more than running it, so it is prepared where that is possible.
async fn ask(admin: &Admin, question: &str) -> Result<Row, Error> {
    let client = &admin.0.client;
    if client.pooled {
        return admin
            .with_timeout(WHAT, Operation::Relay, QUERY_TIMEOUT, client.query_typed_one(question, &[]))
            .await;
    }
    let statement = admin.prepared(WHAT, question).await?;
    admin.with_timeout(WHAT, Operation::Relay, QUERY_TIMEOUT, client.raw.query_one(&statement, &[])).await
}
