//! The lease that makes one polling relay the active one.
//!
//! Every round, page and quarantine job checks the lease in the database. A relay that was frozen and replaced can
//! therefore only send duplicates of what it had already read.

use std::time::Duration;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio_postgres::SimpleQueryMessage;

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight::coverage::poller::check_sequence;
use crate::sql::quote::literal;
use crate::sql::target::RelayTarget;

/// The timeout for taking or renewing the lease. It is how long a silent connection goes unnoticed.
const CALL_TIMEOUT: Duration = Duration::from_secs(8);
/// Long enough to skip millions of deleted rows that vacuum has not removed.
const SCAN_TIMEOUT: Duration = Duration::from_secs(300);

/// Identifies one session of one relay process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseHolder {
    /// A random number. A process that reconnects need not wait for its own lease to expire.
    pub process: u64,
    /// Differs for each session of the process.
    pub session: u64,
}

impl std::fmt::Display for LeaseHolder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016x}/{}", self.process, self.session)
    }
}

/// A lease that this process has taken. It expires unless a [`crate::PollStream`] renews it.
#[derive(Clone)]
pub struct Lease {
    pub(super) admin: Admin,
    /// The slot and the holder as SQL literals: the first arguments of each function that checks the lease.
    pub(super) arguments: String,
    pub(super) duration: Duration,
    /// The acknowledged position when the lease was taken.
    pub(super) confirmed: i64,
}

#[derive(Deserialize)]
struct PollerRow {
    holder: Option<String>,
    holder_pid: Option<i32>,
    confirmed: i64,
}

impl Lease {
    /// Takes the lease, or fails with [`Error::Standby`]. On a direct connection, the lease also ends with `admin`.
    pub async fn acquire(
        admin: &Admin,
        target: &RelayTarget,
        holder: LeaseHolder,
        duration: Duration,
    ) -> Result<Self, Error> {
        let arguments = format!("{}, '{holder}'", literal(target.slot()));
        let lease = Self { admin: admin.clone(), arguments, duration, confirmed: 0 };
        let more = format!("'{} ms', {}", duration.as_millis(), admin.0.client.pooled);
        let row: PollerRow = lease.call("take the lease", "acquire_lease", &more).await?;
        if row.holder != Some(holder.to_string()) {
            return Err(Error::Standby { pid: row.holder_pid });
        }
        Ok(Self { confirmed: row.confirmed, ..lease })
    }

    pub(super) async fn on_new_connection(&self) -> Result<Self, Error> {
        Ok(Self { admin: self.admin.second_connection().await?, ..self.clone() })
    }

    /// Calls a function of `sql/polling.sql`. The whole transaction is one message, so a relay that freezes cannot
    /// keep the lease's row locked.
    pub(super) async fn call<T: DeserializeOwned>(
        &self,
        what: &str,
        function: &str,
        more: &str,
    ) -> Result<T, Error> {
        let sql = format!(
            "set transaction isolation level read committed read write; set local statement_timeout = 0;
             select pg_catalog.to_jsonb(postrider.{function}({}, {more}))",
            self.arguments
        );
        let query = self.admin.0.client.raw.simple_query(&sql);
        let messages = self.admin.with_timeout(what, Operation::Poll, CALL_TIMEOUT, query).await?;
        let json = messages.iter().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => row.get(0),
            _ => None,
        });
        serde_json::from_str(json.unwrap_or_default()).map_err(|error| Error::outage(what, error))
    }
}

impl Admin {
    /// Fails if any captured row has a number that the relay has passed. [`Admin::check_polling`] looks only at recent
    /// numbers, so call this once per session.
    pub async fn check_captured_numbers(&self, target: &RelayTarget) -> Result<(), Error> {
        let sql = format!("select postrider.sequence_problem({}, true)", literal(target.slot()));
        let query = self.0.client.query_typed_one(&sql, &[]);
        let row = self.with_timeout("check the sequence", Operation::Poll, SCAN_TIMEOUT, query).await?;
        Ok(check_sequence(row.get(0))?)
    }
}
