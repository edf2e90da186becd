//! The quarantine table, as the core asks for it: one [`Work`], one transaction.
//!
//! Invariant: nothing is written but by the session that holds the slot. Each transaction first locks the
//! slot's row in `postrider.relay`, so that it waits for whatever an earlier session is still writing, and
//! then sees that the slot's `active_pid` is our walsender; else it rolls back.

mod headers;
mod load_index;
mod mark_results;
mod more_messages;
mod next_batch;
mod prune;
mod request;
mod store;
mod text_encoding;

use std::pin::pin;
use std::time::Duration;

use futures_util::TryStreamExt;
use futures_util::future::try_join_all;
use postrider_relay::quarantine::{AggregateHash, Job, JobResult};
use postrider_relay::{Lsn, Position};
use tokio::time::timeout;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Row, SimpleQueryMessage};

use crate::connect::admin::Admin;
use crate::connect::server::Server;
use crate::connect::sqlstate::{self, Operation, chain};
use crate::error::{Error, SESSION_OVER};
use crate::position::{self, RowError};
use crate::target::{RelayTarget, literal};

/// The quarantine table of one session of the slot, on a connection of its own.
///
/// After any error, and after a [`Self::perform`] that was not awaited to its end, drop it and connect
/// again: a transaction may be left open on it, which ends with the connection.
pub struct Quarantine {
    admin: Admin,
    slot: String,
    /// Who has to hold the slot.
    walsender_pid: Option<i32>,
    /// No transaction is left open.
    clean: bool,
}

impl Quarantine {
    /// Connects for the session of this walsender ([`crate::SlotStream::walsender_pid`]); None if the session could not go
    /// on, and nobody else has begun another.
    pub async fn connect(
        server: &Server,
        target: &RelayTarget,
        walsender_pid: Option<i32>,
    ) -> Result<Quarantine, Error> {
        let admin = Admin::connect(server).await?;
        // What we have given up, or cannot hear the end of, must not go on and hold the lock. Not every
        // platform has them.
        for vigilance in ["set client_connection_check_interval = '1s'", "set tcp_user_timeout = '10s'"] {
            if let Err(e) = admin.batch("watch the connection", Operation::Relay, vigilance).await {
                tracing::debug!("failed to {e}");
            }
        }
        Ok(Quarantine { admin, slot: target.slot().to_owned(), walsender_pid, clean: true })
    }

    /// Does one piece of work and commits it, durably (`synchronous_commit = on`) but for [`Work::Page`].
    ///
    /// Doing it again does no harm, and finds the same aggregates released or free. Fails with
    /// [`Error::is_session_over`], and has written nothing, when the slot is no longer ours; stops where the
    /// table or a right is missing. Limits: ten minutes for what may concern every row ([`Work::Open`],
    /// [`Work::Release`], [`Work::Discard`], [`Work::Park`], [`Work::PutBack`]), 5 s for [`Work::Prune`], 30 s for
    /// the rest unless the server refuses a text in it, and 1 s more for each MiB that is stored.
    pub async fn perform(&mut self, work: &Job) -> Result<JobResult, Error> {
        let (what, limit) = name_and_limit(work);
        let more = wire_time(work);
        let limit = limit + more;
        if !self.clean {
            return Err(Error::Outage(format!("{what}: this connection has failed before")));
        }
        self.clean = false;
        let mut done = self.with_timeout(work, what, [limit, IDLE + more], false).await;
        if let Err(error) = &done
            && text_encoding::is_data_exception(error)
        {
            tracing::debug!("once more, with care, as the server has refused a value: {error}");
            self.admin.batch(what, Operation::Relay, "rollback").await?;
            done = self.with_timeout(work, what, [ALL + more, IDLE + more], true).await;
        }
        self.clean = done.is_ok();
        done
    }

    async fn with_timeout(
        &self,
        work: &Job,
        what: &'static str,
        limits: [Duration; 2],
        row_by_row: bool,
    ) -> Result<JobResult, Error> {
        let [limit, _] = limits;
        timeout(limit, self.transaction(work, what, limits, row_by_row))
            .await
            .unwrap_or_else(|_| Err(Error::Outage(format!("{what}: no answer within {} s", limit.as_secs()))))
    }

    async fn transaction(
        &self,
        work: &Job,
        what: &'static str,
        limits: [Duration; 2],
        row_by_row: bool,
    ) -> Result<JobResult, Error> {
        let transaction = Transaction { row_by_row, ..self.begin(what, limits, is_durable(work)).await? };
        let done = match work {
            Job::Open { positions } => transaction.open(*positions).await?,
            Job::Positions { after, positions } => {
                JobResult::Positions(transaction.positions(*after, *positions).await?)
            }
            Job::Store(rows) => JobResult::Stored { new: transaction.store(rows).await? },
            Job::Release(request) => transaction.release(request).await?,
            Job::Discard(request) => transaction.discard(request).await?,
            Job::Park(request) => transaction.park(request).await?,
            Job::Page { busy, busy_rows, rows, bytes } => {
                transaction.page(busy, busy_rows, *rows, *bytes).await?
            }
            Job::Delivered(positions) => transaction.delivered(positions).await?,
            Job::PutBack(row) => {
                transaction.put_back(row).await?;
                JobResult::PutBack
            }
            Job::Prune { after, keep } => transaction.prune(*after, *keep).await?,
        };
        transaction.commit().await?;
        Ok(done)
    }

    /// Begins, takes the lock, and sees that the slot is ours: one round trip.
    async fn begin(
        &self,
        what: &'static str,
        [limit, idle]: [Duration; 2],
        waits: bool,
    ) -> Result<Transaction<'_>, Error> {
        let (slot, limit_ms) = (literal(&self.slot), limit.as_millis());
        let durably = if waits { "on" } else { "off" };
        let (lock_ms, idle_ms) = (LOCK.min(limit).as_millis(), idle.as_millis());
        // The server's limits end what we have given up, and a transaction whose client froze: until then
        // nobody else gets the lock, and the relay that took over waits for it.
        let begin = format!(
            "begin isolation level read committed;
             set local synchronous_commit = {durably};
             set local statement_timeout = {limit_ms};
             set local lock_timeout = {lock_ms};
             set local idle_in_transaction_session_timeout = {idle_ms};
             select slot from postrider.relay where slot = {slot} for update;
             select active_pid, confirmed_flush_lsn from pg_replication_slots where slot_name = {slot}"
        );
        let client = &self.admin.0.client;
        let server = &self.admin.0.server;
        let answer = client
            .simple_query(&begin)
            .await
            .map_err(|e| sqlstate::sql(what, Operation::Relay, &e, server))?;
        let mut recorded = false;
        let mut holder = None;
        let mut confirmed = None;
        for message in &answer {
            match message {
                SimpleQueryMessage::Row(row) if row.columns().len() == 1 => recorded = true,
                SimpleQueryMessage::Row(row) => {
                    holder = row.get(0).and_then(|pid| pid.parse::<i32>().ok());
                    confirmed = row.get(1).and_then(|lsn| lsn.parse().ok());
                }
                _ => {}
            }
        }
        match (recorded, confirmed) {
            (true, Some(confirmed)) if holder == self.walsender_pid => {
                Ok(Transaction { client, server, slot: &self.slot, what, confirmed, row_by_row: false })
            }
            (recorded, _) => {
                self.admin.batch(what, Operation::Relay, "rollback").await?;
                Err(Error::Outage(if holder == self.walsender_pid && !recorded {
                    format!("{what}: the slot {} is not recorded in postrider.relay", self.slot)
                } else {
                    let held = holder.map_or("free".to_owned(), |pid| format!("held by pid {pid}"));
                    format!("{SESSION_OVER}: {what}: the slot is {held}")
                }))
            }
        }
    }
}

/// How long the server keeps a transaction open for a client that says nothing: ours never does, while it lives.
const IDLE: Duration = Duration::from_secs(5);

/// How long a lock is waited for before it is tried again; above [`IDLE`], so that a frozen holder is outwaited.
const LOCK: Duration = Duration::from_secs(10);

/// What nobody waits for, and must keep nobody waiting.
const LITTLE: Duration = Duration::from_secs(5);

/// What is asked of some rows.
const SOME: Duration = Duration::from_secs(30);

/// What may be asked of every row. A release that can never end would be read again for ever; a million rows
/// took 40 s on a small machine.
const ALL: Duration = Duration::from_secs(600);

/// How long rows may take to be written down for the wire and sent; until they are there, the server takes us for idle.
fn wire_time(work: &Job) -> Duration {
    const BYTES_PER_MS: usize = 1 << 10;
    let Job::Store(rows) = work else { return Duration::ZERO };
    let bytes: usize = rows.iter().map(|row| row.draft.memory_bytes()).sum();
    Duration::from_millis((bytes / BYTES_PER_MS).try_into().unwrap_or(u64::MAX))
}

/// For the words of errors, and how long it may take.
fn name_and_limit(work: &Job) -> (&'static str, Duration) {
    match work {
        Job::Open { .. } => ("open the quarantine", ALL),
        Job::Positions { .. } => ("read on in the quarantine", SOME),
        Job::Store(_) => ("store in the quarantine", SOME),
        Job::Release(_) => ("release from the quarantine", ALL),
        Job::Discard(_) => ("discard from the quarantine", ALL),
        Job::Park(_) => ("park again in the quarantine", ALL),
        Job::Page { .. } => ("read what is released from the quarantine", SOME),
        Job::Delivered(_) => ("mark what is delivered from the quarantine", SOME),
        Job::PutBack(_) => ("put back into the quarantine", ALL),
        Job::Prune { .. } => ("delete what was kept long enough from the quarantine", LITTLE),
    }
}

/// Whether the commit waits for the disk, and for synchronous standbys. For a page that would be for nothing but its lock. What
/// [`Work::Open`] and [`Work::Positions`] read pays the slot: a row that a standby may still lack must not.
fn is_durable(work: &Job) -> bool {
    !matches!(work, Job::Page { .. })
}

/// An open transaction that holds the lock.
struct Transaction<'a> {
    client: &'a Client,
    server: &'a Server,
    slot: &'a str,
    what: &'static str,
    /// The server has refused a text: none may be written that it could refuse.
    row_by_row: bool,
    /// Where the slot stands: what is committed from there on is sent again.
    confirmed: Lsn,
}

/// So many statements are under way at once.
const PIPELINED: usize = 256;

/// A parameter with its type, from $2 on; $1 is always the slot.
type Parameter<'a> = (&'a (dyn ToSql + Sync), Type);

impl Transaction<'_> {
    /// Runs a statement; the number of rows it touched.
    async fn execute(&self, statement: &str, parameters: &[Parameter<'_>]) -> Result<u64, Error> {
        let all = self.with_slot(parameters);
        self.client.execute_typed(statement, &all).await.map_err(|e| self.failed(&e))
    }

    /// Runs a query and takes its rows as they come.
    async fn each(
        &self,
        statement: &str,
        parameters: &[Parameter<'_>],
        mut take: impl FnMut(&Row) -> Result<(), RowError>,
    ) -> Result<(), Error> {
        let all = self.with_slot(parameters);
        let rows = self.client.query_typed_raw(statement, all).await.map_err(|e| self.failed(&e))?;
        let mut rows = pin!(rows);
        while let Some(row) = rows.try_next().await.map_err(|e| self.failed(&e))? {
            take(&row)
                .map_err(|e| Error::Outage(format!("{}: read a row of it: {}", self.what, chain(&*e))))?;
        }
        Ok(())
    }

    /// Runs a statement for each row ($2, $3; `more` from $4 on), one behind the other without waiting in
    /// between; how many it touched. A join would do as well where the statistics are good, and read all
    /// rows where the table has just filled up.
    async fn for_each(
        &self,
        statement: &str,
        rows: &[Position],
        more: &[Parameter<'_>],
    ) -> Result<u64, Error> {
        if rows.is_empty() {
            return Ok(0);
        }
        let types = [Type::TEXT, Type::PG_LSN, Type::INT8].into_iter();
        let types: Vec<Type> = types.chain(more.iter().map(|(_, kind)| kind.clone())).collect();
        let prepared = self.client.prepare_typed(statement, &types).await.map_err(|e| self.failed(&e))?;
        let mut touched = 0;
        for some in rows.chunks(PIPELINED) {
            let (commit_lsns, indexes) = position::of_all(some);
            let runs = commit_lsns.iter().zip(&indexes).map(|(commit_lsn, index)| {
                let row: [&(dyn ToSql + Sync); 3] = [&self.slot, commit_lsn, index];
                let all: Vec<_> = row.into_iter().chain(more.iter().map(|(value, _)| *value)).collect();
                let prepared = &prepared;
                async move { self.client.execute(prepared, &all).await }
            });
            let counts = try_join_all(runs).await.map_err(|e| self.failed(&e))?;
            touched += counts.iter().sum::<u64>();
        }
        Ok(touched)
    }

    /// Runs a query that answers with aggregates.
    async fn keys(&self, statement: &str, parameters: &[Parameter<'_>]) -> Result<Vec<AggregateHash>, Error> {
        let mut keys = Vec::new();
        let take = |row: &Row| {
            keys.push(key(row, 0)?);
            Ok(())
        };
        self.each(statement, parameters, take).await?;
        Ok(keys)
    }

    async fn commit(self) -> Result<(), Error> {
        self.batch("commit").await
    }

    async fn batch(&self, statements: &str) -> Result<(), Error> {
        self.client.batch_execute(statements).await.map_err(|e| self.failed(&e))
    }

    fn with_slot<'p>(&'p self, parameters: &[Parameter<'p>]) -> Vec<Parameter<'p>> {
        let slot: Parameter<'p> = (&self.slot, Type::TEXT);
        [slot].into_iter().chain(parameters.iter().cloned()).collect()
    }

    fn failed(&self, error: &tokio_postgres::Error) -> Error {
        sqlstate::sql(self.what, Operation::Relay, error, self.server)
    }
}

fn key(row: &Row, column: usize) -> Result<AggregateHash, RowError> {
    Ok(AggregateHash(row.try_get::<_, &[u8]>(column)?.try_into()?))
}
