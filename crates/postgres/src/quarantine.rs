//! Runs the relay's quarantine [`Task`]s against `postrider.quarantine`, one transaction per task.
//!
//! Of the relays, only the one that holds the slot may write. A transaction that can write first locks the slot's row in
//! `postrider.relay`, which waits for any write of an earlier session and for any decision of an operator. It then rolls back unless the slot's
//! `active_pid` is this relay's walsender or, with polling, unless this relay has the lease.

mod begin;
mod decisions;
pub mod filter;
mod headers;
mod index;
mod large_values;
mod more_messages;
mod oversized;
mod prune;
mod read;
pub mod rehearsal;
mod retry;
pub(crate) mod rewrite;
pub mod spellings;
mod store;
mod text_encoding;
mod unapplied;
pub mod view;
mod waiting;

pub use waiting::due_times::{ambiguous_due_times, check_due_times};

use std::pin::pin;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use futures_util::TryStreamExt;
use futures_util::future::try_join_all;
use postrider_relay::OperatorAction::{Discard, Park, Retry};
use postrider_relay::quarantine::AggregateHash;
use postrider_relay::quarantine::task::{RowCounts, Task, TaskOutput, TaskResult};
use postrider_relay::{Lsn, Position};
use tokio::time::timeout;
use tokio_postgres::Row;
use tokio_postgres::types::{ToSql, Type};

use crate::connect::admin::Admin;
use crate::connect::client::{Parameter, SqlClient};
use crate::connect::server::Server;
use crate::connect::sqlstate::{self, Operation, chain};
use crate::error::Error;
use crate::preflight::own_tables::blame_own_tables;
use crate::preflight::source_kind::Source;
use crate::source::polling::lease::LeaseHolder;
use crate::sql::position::{self, RowError};
use crate::sql::target::RelayTarget;
use text_encoding::TextEncoding;

pub use waiting::{CANCELLED, EVENT_OR_REPLAY_CANCELLED, looks_like_due_time};

/// A dedicated connection for the quarantine tasks of one replication session.
///
/// Reconnect after an error or a cancelled [`Self::perform_task`], because either can leave a transaction open.
pub struct Quarantine {
    admin: Admin,
    slot: String,
    target: RelayTarget,
    /// The expected `active_pid` of the slot.
    walsender_pid: Option<i32>,
    /// The expected holder of the lease, if the relay polls.
    lease: Option<LeaseHolder>,
    /// False if a transaction may have been left open.
    clean: bool,
    /// Whether `postrider.relay` already says that commands may change the rows while this session is active.
    is_session_recorded: bool,
}

impl Quarantine {
    /// Connects on behalf of this walsender ([`crate::SlotStream::walsender_pid`]). With `None`, tasks run
    /// only while the slot is inactive, which lets a relay finish its work after its stream has ended.
    pub async fn connect(
        server: &Server,
        target: &RelayTarget,
        walsender_pid: Option<i32>,
    ) -> Result<Quarantine, Error> {
        let admin = Admin::connect(server).await?;
        Ok(Quarantine {
            admin,
            slot: target.slot().to_owned(),
            target: target.clone(),
            walsender_pid,
            lease: None,
            clean: true,
            is_session_recorded: false,
        })
    }

    /// Connects on behalf of the polling relay that has taken the lease as `holder`.
    pub async fn connect_with_lease(
        server: &Server,
        target: &RelayTarget,
        holder: LeaseHolder,
    ) -> Result<Quarantine, Error> {
        Ok(Quarantine { lease: Some(holder), ..Self::connect(server, target, None).await? })
    }

    /// Runs further tasks on behalf of this walsender, as after [`Self::connect`]. This also makes the connection usable after
    /// an error that satisfies [`Error::is_session_over`], because such a task has been rolled back.
    pub fn continue_with(&mut self, walsender_pid: Option<i32>) {
        self.is_session_recorded &= self.walsender_pid == walsender_pid;
        self.walsender_pid = walsender_pid;
        self.clean = !self.admin.0.client.is_in_transaction();
    }

    /// Runs one task and commits it. Tasks are idempotent.
    ///
    /// If the slot is no longer held by this session, nothing is written and the error satisfies
    /// [`Error::is_session_over`]. A missing table or privilege is fatal. The timeout is ten minutes for tasks
    /// that may touch every row, 5 s for pruning and 30 s otherwise, plus 1 s per MiB stored.
    pub async fn perform_task(&mut self, task: &Task) -> Result<TaskResult, Error> {
        let (what, limit) = name_and_limit(task);
        if !self.clean {
            return Err(Error::outage(what, "this connection has failed before"));
        }
        self.clean = false;
        let mut result = self.attempt(task, what, limit, false).await;
        if let Err(error) = &result
            && error.is_about_a_value()
        {
            tracing::debug!("the server rejected a value; retrying row by row: {error}");
            self.admin.end(what, "rollback").await?;
            result = self.attempt(task, what, SCAN_TIMEOUT, true).await;
        }
        let result = match result {
            Err(error @ Error::Stop(_)) if self.lease.is_some() => {
                self.admin.end(what, "rollback").await?;
                return Err(blame_own_tables(&self.admin, error).await);
            }
            result => result?,
        };
        (self.clean, self.is_session_recorded) = (true, true);
        Ok(result)
    }

    /// Runs the task in one transaction, which may take `limit` plus the task's [`transfer_time`].
    async fn attempt(
        &self,
        task: &Task,
        what: &'static str,
        limit: Duration,
        row_by_row: bool,
    ) -> Result<TaskResult, Error> {
        let transfer = transfer_time(task);
        let limit = limit + transfer;
        let run = async {
            let transaction = self.begin(what, limit, IDLE_TIMEOUT + transfer, task).await?;
            Transaction { row_by_row, ..transaction }.run(task).await
        };
        let timed_out = |_| Error::Outage(format!("{what}: no answer within {} s", limit.as_secs()).into());
        timeout(limit, Box::pin(run)).await.map_err(timed_out)?
    }
}

/// The idle-in-transaction timeout. A live relay never pauses this long inside a transaction.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Pruning is optional and must not delay other tasks.
const PRUNE_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for tasks that touch a bounded number of rows.
const BATCH_TIMEOUT: Duration = Duration::from_secs(30);

/// The timeout for tasks that may touch every row. It is generous because a request that always times out is
/// read again forever. A million rows took 40 s on a small machine.
const SCAN_TIMEOUT: Duration = Duration::from_secs(600);

/// Extra time for encoding and sending large rows, during which the server considers the session idle.
fn transfer_time(task: &Task) -> Duration {
    const BYTES_PER_MS: usize = 1 << 10;
    let bytes: usize = match task {
        Task::Store(rows) => {
            let oversized = rows.iter().flat_map(|row| &row.message.oversized).flat_map(|row| &row.values);
            rows.iter().map(|row| row.message.memory_bytes()).chain(oversized.map(|value| value.bytes)).sum()
        }
        _ => 0,
    };
    Duration::from_millis((bytes / BYTES_PER_MS).try_into().unwrap_or(u64::MAX))
}

/// The task's description for error messages, and its timeout.
fn name_and_limit(task: &Task) -> (&'static str, Duration) {
    match task {
        Task::Open { .. } => ("open the quarantine", SCAN_TIMEOUT),
        Task::Positions { .. } => ("read quarantined positions", BATCH_TIMEOUT),
        Task::Store(_) => ("store in the quarantine", BATCH_TIMEOUT),
        Task::Request { action: Retry, .. } | Task::AutoRetry => {
            ("release from the quarantine", SCAN_TIMEOUT)
        }
        Task::Request { action: Discard, .. } => ("discard from the quarantine", SCAN_TIMEOUT),
        Task::Request { action: Park, .. } => ("park again in the quarantine", SCAN_TIMEOUT),
        Task::Refresh(_) => ("follow an operator's decision", BATCH_TIMEOUT),
        Task::Page { .. } => ("read retrying events from the quarantine", BATCH_TIMEOUT),
        Task::Delivered(_) => ("mark quarantined events as delivered", BATCH_TIMEOUT),
        Task::PutBack(..) => ("put back into the quarantine", SCAN_TIMEOUT),
        Task::Prune { .. } => ("prune the quarantine", PRUNE_TIMEOUT),
        Task::Read { .. } => ("read spilled and scheduled events", BATCH_TIMEOUT),
        Task::ReadDue { .. } => ("read scheduled events", BATCH_TIMEOUT),
        Task::Finish { .. } => ("record the outcome of spilled and scheduled events", SCAN_TIMEOUT),
        Task::Recount { .. } => ("count the quarantine", SCAN_TIMEOUT),
        Task::Survey(_) => ("look for stored events and requests", SCAN_TIMEOUT),
    }
}

/// An open transaction that holds the lock if it can write. Its statements get the slot as $1, so their own parameters
/// start at $2.
struct Transaction<'a> {
    owner: &'a Quarantine,
    client: &'a SqlClient,
    source: Source,
    server: &'a Server,
    slot: &'a str,
    what: &'static str,
    /// Set when the task is repeated because the server rejected a text value.
    row_by_row: bool,
    /// The slot's position. Transactions from here on are streamed again after a restart.
    confirmed: Lsn,
    /// Whether the quarantine table is unlogged.
    is_unlogged: bool,
    /// See [`TaskResult::last_decision`].
    last_decision: i64,
    /// The relay has stopped the events of the decisions up to this one.
    seen_decision: i64,
    /// See [`TaskResult::change`].
    change: Mutex<RowCounts>,
}

/// The number of statements pipelined at once.
const PIPELINED: usize = 256;

impl Transaction<'_> {
    /// Runs the task and commits.
    async fn run(self, task: &Task) -> Result<TaskResult, Error> {
        self.record_session(task).await?;
        let output = self.perform(task).await?;
        self.owner.admin.end(self.what, "commit").await?;
        let change = self.change.into_inner().unwrap_or_else(PoisonError::into_inner);
        Ok(TaskResult { output, change, last_decision: self.last_decision })
    }

    async fn perform(&self, task: &Task) -> Result<TaskOutput, Error> {
        Ok(match task {
            Task::Open { positions } => self.open(*positions).await?,
            Task::Positions { after, positions } => {
                TaskOutput::Positions(self.positions(*after, *positions).await?)
            }
            Task::Store(rows) => self.store(rows).await?,
            Task::Request { action: Retry, request, arrival } => self.release(request, *arrival).await?,
            Task::Request { action: Discard, request, arrival } => self.discard(request, *arrival).await?,
            Task::Request { action: Park, request, arrival } => self.park(request, *arrival).await?,
            Task::Refresh(refresh) => self.refresh(refresh).await?,
            Task::AutoRetry => self.auto_retry().await?,
            Task::Page { busy, busy_rows, rows, bytes } => self.page(busy, busy_rows, *rows, *bytes).await?,
            Task::Delivered(positions) => self.record_delivered(positions).await?,
            Task::PutBack(row) => self.park_again(row).await?,
            Task::Prune { after, keep } => self.prune(*after, *keep).await?,
            Task::Read { units, rows, bytes } => self.read(units, *rows, *bytes).await?,
            Task::ReadDue { after, rows, bytes } => self.read_due(*after, *rows, *bytes).await?,
            Task::Finish { delivered, failed, replays } => {
                self.finish(delivered, failed, replays).await?;
                TaskOutput::Done
            }
            Task::Recount { expected, last_decision } => self.recount(*expected, *last_decision).await?,
            Task::Survey(survey) => TaskOutput::Surveyed(Box::new(self.survey(survey).await?)),
        })
    }

    /// Adds to the change of the counts that the task reports.
    fn count(&self, change: RowCounts) {
        *self.change.lock().unwrap_or_else(PoisonError::into_inner) += change;
    }

    /// An error text in a form that the database accepts. `row_by_row` is set after it has rejected a text, and it
    /// accepts ASCII in any encoding.
    fn storable(&self, detail: &str) -> String {
        let encoding = if self.row_by_row { TextEncoding::Ascii } else { TextEncoding::Utf8 };
        encoding.text(&store::without_nul(detail)).into_owned()
    }

    /// Runs a statement and returns the number of affected rows.
    async fn execute(&self, statement: &str, parameters: &[Parameter<'_>]) -> Result<u64, Error> {
        let all = self.with_slot(parameters);
        self.client.raw.execute_typed(statement, &all).await.map_err(|e| self.failed(&e))
    }

    /// Runs a query and decodes its rows as they arrive, so that a large result is held in memory only once.
    async fn query<T>(
        &self,
        statement: &str,
        parameters: &[Parameter<'_>],
        mut decode: impl FnMut(&Row) -> Result<T, RowError>,
    ) -> Result<Vec<T>, Error> {
        let all = self.with_slot(parameters);
        let rows = self.client.raw.query_typed_raw(statement, all).await.map_err(|e| self.failed(&e))?;
        // The relay keeps trying, so that one damaged row does not stop the events that need no stored row.
        let invalid = |e: RowError| {
            let fix = "if a row or a column in the schema postrider was changed with SQL, undo that change";
            Error::Outage(format!("{}: a stored row is invalid: {}; {fix}", self.what, chain(&*e)).into())
        };
        let (mut rows, mut decoded) = (pin!(rows), Vec::new());
        while let Some(row) = rows.try_next().await.map_err(|e| self.failed(&e))? {
            decoded.push(decode(&row).map_err(invalid)?);
        }
        Ok(decoded)
    }

    /// Pipelines one statement per position ($2, $3; `more` starts at $4) and returns the number of affected
    /// rows. A join would scan the whole table when its statistics are stale.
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
        // A statement name could clash with one that another client of the pooler has left behind.
        let prepared = if self.client.pooled {
            None
        } else {
            Some(self.client.raw.prepare_typed(statement, &types).await.map_err(|e| self.failed(&e))?)
        };
        let mut touched = 0;
        for batch in rows.chunks(PIPELINED) {
            let (commit_lsns, indexes) = position::of_all(batch);
            let runs = commit_lsns.iter().zip(&indexes).map(|(commit_lsn, index)| {
                let row: [&(dyn ToSql + Sync); 3] = [&self.slot, commit_lsn, index];
                let all: Vec<_> = row.into_iter().chain(more.iter().map(|(value, _)| *value)).collect();
                let (prepared, types) = (&prepared, &types);
                async move {
                    if let Some(prepared) = prepared {
                        return self.client.raw.execute(prepared, &all).await;
                    }
                    let parameters: Vec<_> = all.into_iter().zip(types.iter().cloned()).collect();
                    self.client.raw.execute_typed(statement, &parameters).await
                }
            });
            let counts = try_join_all(runs).await.map_err(|e| self.failed(&e))?;
            touched += counts.iter().sum::<u64>();
        }
        Ok(touched)
    }

    /// Runs a query that returns the column `aggregate_key`.
    async fn keys(&self, statement: &str, parameters: &[Parameter<'_>]) -> Result<Vec<AggregateHash>, Error> {
        self.query(statement, parameters, key).await
    }

    async fn batch(&self, statements: &str) -> Result<(), Error> {
        self.client.raw.batch_execute(statements).await.map_err(|e| self.failed(&e))
    }

    fn with_slot<'p>(&'p self, parameters: &[Parameter<'p>]) -> Vec<Parameter<'p>> {
        let slot: Parameter<'p> = (&self.slot, Type::TEXT);
        [slot].into_iter().chain(parameters.iter().cloned()).collect()
    }

    fn failed(&self, error: &tokio_postgres::Error) -> Error {
        sqlstate::sql(self.what, Operation::Relay, error, self.server)
    }
}

/// Reads the column `aggregate_key`.
fn key(row: &Row) -> Result<AggregateHash, RowError> {
    Ok(AggregateHash(row.try_get::<_, &[u8]>("aggregate_key")?.try_into()?))
}

/// Reads the columns `commit_lsn` and `index`.
fn row_position(row: &Row) -> Result<Position, RowError> {
    let first = row.columns().iter().position(|column| column.name() == "commit_lsn");
    position::position(row, first.ok_or("the result has no position")?)
}
