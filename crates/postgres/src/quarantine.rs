//! Runs the relay's quarantine [`Task`]s against `postrider.quarantine`, one transaction per task.
//!
//! Of the relays, only the one that holds the slot may write. A transaction that can write first locks the slot's row in
//! `postrider.relay`, which waits for any write of an earlier session and for any decision of an operator. It then rolls back unless the slot's
//! `active_pid` is this relay's walsender or, with polling, unless this relay has the lease.

mod compat;
mod decisions;
mod headers;
mod index;
mod more_messages;
mod prune;
pub(crate) mod rehearsal;
mod retry;
pub(crate) mod rewrite;
mod store;
mod text_encoding;
mod waiting;

pub use waiting::due_times::check_due_times;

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
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Row, SimpleQueryMessage};

use crate::connect::admin::{Admin, Session};
use crate::connect::client::{Parameter, SqlClient};
use crate::connect::server::Server;
use crate::connect::sqlstate::{self, Operation, chain};
use crate::error::{Condition, Error};
use crate::preflight::own_tables::blame_own_tables;
use crate::preflight::schema_level::SchemaLevel;
use crate::preflight::source_kind::{POLLS, Source};
use crate::source::polling::lease::LeaseHolder;
use crate::sql::decisions_seen::DecisionsSeen;
use crate::sql::position::{self, RowError};
use crate::sql::quote::literal;
use crate::sql::target::RelayTarget;
use text_encoding::TextEncoding;

pub(crate) use waiting::{CANCELLED, EVENT_OR_REPLAY_CANCELLED, looks_like_due_time};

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
    /// Whether commands may change the rows while this session is active.
    follows_decisions: bool,
    /// Whether `postrider.relay` already says so.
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
            follows_decisions: true,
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
        let (result, schema) = match result {
            Err(error @ Error::Stop(_)) if self.lease.is_some() => {
                self.admin.end(what, "rollback").await?;
                return Err(blame_own_tables(&self.admin, error).await);
            }
            result => result?,
        };
        (self.clean, self.is_session_recorded) = (true, schema >= SchemaLevel::DECISIONS);
        Ok(result)
    }

    /// Runs the task in one transaction, which may take `limit` plus the task's [`transfer_time`].
    async fn attempt(
        &self,
        task: &Task,
        what: &'static str,
        limit: Duration,
        row_by_row: bool,
    ) -> Result<(TaskResult, SchemaLevel), Error> {
        let transfer = transfer_time(task);
        let limit = limit + transfer;
        let run = async {
            let transaction = self.begin(what, limit, IDLE_TIMEOUT + transfer, task).await?;
            let schema = transaction.schema;
            Ok((Transaction { row_by_row, ..transaction }.run(task).await?, schema))
        };
        let timed_out = |_| Error::Outage(format!("{what}: no answer within {} s", limit.as_secs()));
        timeout(limit, Box::pin(run)).await.map_err(timed_out)?
    }

    fn must_record_session(&self) -> bool {
        self.follows_decisions && !self.is_session_recorded
    }

    /// Begins a transaction, takes the lock and checks who holds the slot, in one round trip.
    async fn begin(
        &self,
        what: &'static str,
        limit: Duration,
        idle: Duration,
        task: &Task,
    ) -> Result<Transaction<'_>, Error> {
        let (slot, limit_ms) = (literal(&self.slot), limit.as_millis());
        let synchronous = if is_durable(task) { "on" } else { "off" };
        let plans = if needs_index_scans(task) { waiting::INDEX_SCANS_ONLY } else { "" };
        let (lock_ms, idle_ms) = (LOCK_TIMEOUT.min(limit).as_millis(), idle.as_millis());
        let (source, holder_and_position) = match self.lease {
            Some(holder) => (
                Source::Polling,
                format!(
                    "null as pid, '0/0'::pg_lsn + confirmed from postrider.poller p
                     where slot = {slot} and postrider.has_lease(p, '{holder}')"
                ),
            ),
            None => (
                Source::Wal,
                format!(
                    "active_pid as pid, confirmed_flush_lsn from pg_replication_slots where slot_name = {slot}"
                ),
            ),
        };
        let (start, polls, level) =
            (self.admin.0.client.begin_sql(), source == Source::Polling, SchemaLevel::SQL);
        let (row, needs_lock) =
            (format!("slot = {slot} and ({POLLS}) = {polls}"), waiting::needs_lock(task, &slot));
        let records_session =
            self.must_record_session().then(|| format!(" or {level} >= {}", SchemaLevel::DECISIONS.0));
        let records_session = records_session.unwrap_or_default();
        // Server-side timeouts end an abandoned or frozen transaction, whose lock would block the next relay.
        let begin = format!(
            "{start};
             set local synchronous_commit = {synchronous};
             set local statement_timeout = {limit_ms};
             set local lock_timeout = {lock_ms};
             set local idle_in_transaction_session_timeout = {idle_ms};
             select 1 from postrider.relay r where {row} and ({needs_lock}{records_session}) for update;
             select slot, j ->> 'last_decision' as last, j ->> 'decisions_seen' as seen
             from postrider.relay r, to_jsonb(r) j where {row};
             select {holder_and_position};
             select {level} as level, exists (select from pg_class
               where oid = to_regclass('postrider.quarantine') and relpersistence <> 'p');
             {plans}"
        );
        let Session { client, server, .. } = &*self.admin.0;
        client.note_begin();
        let answer = client.raw.simple_query(&begin).await;
        let answer = answer.map_err(|e| sqlstate::sql(what, Operation::Relay, &e, server))?;
        let (mut recorded, mut last_decision, mut seen_decision) = (false, 0, 0);
        let mut holder = None;
        let mut confirmed = None;
        let (mut schema, mut is_unlogged) = (SchemaLevel::default(), false);
        for message in &answer {
            match message {
                SimpleQueryMessage::Row(row) if row.columns()[0].name() == "slot" => {
                    recorded = true;
                    last_decision = row.get("last").and_then(|id| id.parse().ok()).unwrap_or_default();
                    seen_decision = DecisionsSeen::parse(row.get("seen")).map_or(0, |seen| seen.last);
                }
                SimpleQueryMessage::Row(row) if row.columns()[0].name() == "pid" => {
                    holder = row.get(0).and_then(|pid| pid.parse::<i32>().ok());
                    confirmed = row.get(1).and_then(|lsn| lsn.parse().ok());
                }
                SimpleQueryMessage::Row(row) if row.columns()[0].name() == "level" => {
                    schema = SchemaLevel(row.get(0).and_then(|level| level.parse().ok()).unwrap_or_default());
                    is_unlogged = row.get(1) == Some("t");
                }
                _ => {}
            }
        }
        match (recorded, confirmed) {
            (true, Some(confirmed)) if holder == self.walsender_pid => Ok(Transaction {
                owner: self,
                client,
                server,
                source,
                slot: &self.slot,
                what,
                confirmed,
                schema,
                is_unlogged,
                last_decision,
                seen_decision,
                change: Mutex::default(),
                row_by_row: false,
            }),
            (recorded, _) => {
                self.admin.end(what, "rollback").await?;
                Err(if polls {
                    Error::with_condition(
                        Condition::SessionOver,
                        format!("{what}: this relay no longer has the lease"),
                    )
                } else if holder == self.walsender_pid && !recorded {
                    Error::outage(what, format!("the slot {} is not recorded in postrider.relay", self.slot))
                } else {
                    let held = holder.map_or("free".to_owned(), |pid| format!("held by pid {pid}"));
                    Error::with_condition(Condition::SessionOver, format!("{what}: the slot is {held}"))
                })
            }
        }
    }
}

/// The idle-in-transaction timeout. A live relay never pauses this long inside a transaction.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The lock timeout. It exceeds [`IDLE_TIMEOUT`], so that a frozen holder is terminated first.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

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
        Task::Store(rows) => rows.iter().map(|row| row.draft.memory_bytes()).sum(),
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

/// Whether the task's statements rely on [`waiting::INDEX_SCANS_ONLY`].
fn needs_index_scans(task: &Task) -> bool {
    matches!(
        task,
        Task::Read { .. }
            | Task::ReadDue { .. }
            | Task::Finish { .. }
            | Task::Survey(_)
            | Task::Delivered(_)
            | Task::Refresh(_)
    )
}

/// Whether the commit waits for the disk and synchronous standbys. Losing a task on waiting rows only repeats their
/// delivery, and reading a retry batch changes nothing. The other tasks must wait, even the read-only ones, because
/// the slot is acknowledged on the basis of the rows they see.
fn is_durable(task: &Task) -> bool {
    !matches!(
        task,
        Task::Page { .. }
            | Task::Read { .. }
            | Task::ReadDue { .. }
            | Task::Finish { .. }
            | Task::Survey(_)
            | Task::Recount { .. }
    )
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
    schema: SchemaLevel,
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
            Task::PutBack(row, cause) => self.park_again(row, *cause).await?,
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
        decode: impl Fn(&Row) -> Result<T, RowError>,
    ) -> Result<Vec<T>, Error> {
        let all = self.with_slot(parameters);
        let rows = self.client.raw.query_typed_raw(statement, all).await.map_err(|e| self.failed(&e))?;
        // The relay keeps trying, so that one damaged row does not stop the events that need no stored row.
        let invalid = |e: RowError| {
            let fix = "if a row or a column in the schema postrider was changed with SQL, undo that change";
            Error::Outage(format!("{}: a stored row is invalid: {}; {fix}", self.what, chain(&*e)))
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
