//! The lease that makes one polling relay the active one.
//!
//! Every round, page and quarantine job checks the lease in the database. A relay that was frozen and replaced can
//! therefore only send duplicates of what it had already read.

use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_postgres::SimpleQueryMessage;

use crate::connect::admin::Admin;
use crate::connect::client::text_parameters;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight::coverage::check_sequence;
use crate::preflight::own_tables::blame_own_tables;
use crate::sql::quote::literal;
use crate::sql::target::RelayTarget;

/// The timeout for taking or renewing the lease. It is how long a silent connection goes unnoticed.
const CALL_TIMEOUT: Duration = Duration::from_secs(8);
/// `postrider.poll` renews the lease after a fifth of its duration, so rounds must be at least that frequent.
pub(super) const ROUNDS_PER_LEASE: u32 = 5;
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
        // The version tells a command whether its hash of the mapping is comparable with the relay's.
        write!(f, "{:016x}/{}/{}", self.process, self.session, env!("CARGO_PKG_VERSION"))
    }
}

/// A lease that this process has taken. It is renewed until it is dropped or passed to a [`crate::PollStream`].
#[derive(Clone)]
pub struct Lease {
    pub(super) admin: Admin,
    /// The slot and the holder as SQL literals: the first arguments of each function that checks the lease.
    pub(super) arguments: String,
    pub(super) duration: Duration,
    /// The acknowledged position when the lease was taken.
    pub(super) confirmed: i64,
    /// No earlier session has read beyond this number.
    pub(super) seen: i64,
    /// Renews the lease until the rounds begin, because the checks before them can outlast it.
    pub(super) keeper: Option<Arc<JoinSet<()>>>,
}

#[derive(Deserialize)]
struct PollerRow {
    holder: Option<String>,
    holder_pid: Option<i32>,
    confirmed: i64,
    seen: i64,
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
        let lease = Self { admin: admin.clone(), arguments, duration, confirmed: 0, seen: 0, keeper: None };
        let more = format!("'{} ms', {}", duration.as_millis(), admin.0.client.pooled);
        let row: PollerRow = lease.call("take the lease", "acquire_lease", &more).await?;
        if row.holder != Some(holder.to_string()) {
            return Err(Error::Standby { pid: row.holder_pid });
        }
        let mut keeper = JoinSet::new();
        keeper.spawn(lease.clone().keep());
        Ok(Self { confirmed: row.confirmed, seen: row.seen, keeper: Some(Arc::new(keeper)), ..lease })
    }

    /// Takes the lease, reads one event and runs a round, in a transaction that the caller rolls back. If a relay has
    /// the lease, this acts in its name, and delays its next round until the rollback.
    pub async fn rehearse(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
        let as_holder = |holder: &str| {
            let arguments = format!("{}, {}", literal(target.slot()), literal(holder));
            Self {
                admin: admin.clone(),
                arguments,
                duration: Duration::ZERO,
                confirmed: 0,
                seen: 0,
                keeper: None,
            }
        };
        as_holder("doctor/0")
            .try_call::<IgnoredAny>("take the lease", "acquire_lease", "'1 min', true")
            .await?;
        let lock = include_str!("lock_lease.sql");
        let Some(row) = admin.query("take the lease", Operation::Poll, lock, &[target.slot()]).await?.pop()
        else {
            return Ok(());
        };
        let lease = as_holder(row.get("holder"));
        let (confirmed, seen): (i64, i64) = (row.get("confirmed"), row.get("seen"));
        let read = format!(
            "select from postrider.read_captured({}, {confirmed} - 1, {seen}, 1, 1)",
            lease.arguments
        );
        admin.query("read the captured events", Operation::Poll, &read, &[]).await?;
        // A round that releases the lease always writes.
        let round = format!("'0', {confirmed}, {confirmed} - 1, '{{}}'");
        lease.try_call::<IgnoredAny>("poll for events", "poll", &round).await.map(drop)
    }

    /// Releases the lease, and records that no event beyond `read` was passed on. A recovery can then place its copies ahead
    /// of those events.
    pub(super) async fn give_back(&self, read: i64) -> Result<(), Error> {
        let sql = format!(
            "set transaction isolation level read committed read write;
             update postrider.poller p set seen = greatest({read}, {}, p.confirmed - 1), holder = null
             where (p.slot, p.holder) = ({}) and postrider.has_lease(p, p.holder)",
            self.seen, self.arguments
        );
        self.admin.batch("release the lease", Operation::Poll, &sql).await
    }

    /// Extends the lease on another connection, and never takes it back from another relay. Errors are left to the
    /// first round, which fails if the lease was lost.
    async fn keep(self) {
        let sql = format!(
            "set transaction isolation level read committed read write;
             update postrider.poller p set lease_until = pg_catalog.clock_timestamp() + '{} ms'
             where (p.slot, p.holder) = ({}) and postrider.has_lease(p, p.holder)",
            self.duration.as_millis(),
            self.arguments
        );
        let mut connection = None;
        loop {
            sleep(self.duration / ROUNDS_PER_LEASE).await;
            if connection.is_none() {
                connection = self.admin.second_connection().await.ok();
            }
            let Some(admin) = &connection else { continue };
            let renewal = admin.0.client.raw.simple_query(&sql);
            if admin.with_timeout("renew the lease", Operation::Poll, CALL_TIMEOUT, renewal).await.is_err() {
                connection = None;
            }
        }
    }

    pub(super) async fn on_new_connection(&self) -> Result<Self, Error> {
        Ok(Self { admin: self.admin.second_connection().await?, keeper: None, ..self.clone() })
    }

    /// Calls a function of `sql/polling.sql`. The whole transaction is one message, so a relay that freezes cannot
    /// keep the lease's row locked.
    pub(super) async fn call<T: DeserializeOwned>(
        &self,
        what: &str,
        function: &str,
        more: &str,
    ) -> Result<T, Error> {
        match self.try_call(what, function, more).await {
            Err(error) => Err(blame_own_tables(&self.admin, error).await),
            result => result,
        }
    }

    /// Like [`Self::call`], but does not query the server after an error.
    async fn try_call<T: DeserializeOwned>(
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

/// Fails if any captured row has a number that the relay has passed. `preflight::check_polling` looks only at recent
/// numbers, so call this once per session.
pub async fn check_captured_numbers(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    let (sql, slot) = ("select postrider.sequence_problem($1, true) as problem", [target.slot()]);
    let rows = admin
        .query_within("check the sequence", Operation::Poll, SCAN_TIMEOUT, sql, &text_parameters(&slot))
        .await?;
    Ok(check_sequence(rows[0].get("problem"))?)
}
