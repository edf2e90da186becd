//! A client that behaves the same on a direct connection and through a transaction pooler.
//!
//! A pooler runs each transaction in any server session, so nothing may depend on session state. On a pooled
//! connection, each statement outside [`SqlClient::begin`] therefore gets its own transaction, which applies the
//! settings with `SET LOCAL` and creates the temporary functions that the statement uses. They are dropped before the
//! commit, so that nothing stays in a session that the application gets next.

use std::pin::pin;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::TryStreamExt as _;
use futures_util::future::join4;
use tokio::sync::Mutex;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Error, Row};

pub use super::primary_client::Parameter;
use super::primary_client::PrimaryClient;

type Parameters<'a> = &'a [Parameter<'a>];

/// Declares each of the values as `text`.
pub fn text_parameters(values: &[impl ToSql + Sync]) -> Vec<Parameter<'_>> {
    values.iter().map(|value| (value as _, Type::TEXT)).collect()
}

/// The scripts for a set of functions in `pg_temp`.
#[derive(Clone, Copy)]
pub(crate) struct TemporaryFunctions {
    pub(crate) create: &'static str,
    pub(crate) drop: &'static str,
}

/// Sends statements over a direct connection or through a pooler.
pub struct SqlClient {
    /// For callers that manage their own transaction, or that require a direct connection.
    pub(crate) raw: PrimaryClient,
    /// Whether a pooler may give each transaction another session.
    pub pooled: bool,
    /// Begins a transaction on a pooled connection and applies the session settings to it.
    pooled_begin: String,
    in_transaction: AtomicBool,
    local_settings: OnceLock<String>,
    temporary_functions: OnceLock<TemporaryFunctions>,
    /// The open transaction has created them on a pooled connection.
    must_drop_functions: AtomicBool,
    /// A pooler reassigns the server session after each commit, so transactions must not be pipelined.
    turn: Mutex<()>,
}

impl SqlClient {
    pub(super) fn new(raw: Client, pooled: bool, pooled_begin: String) -> Self {
        let (in_transaction, local_settings, temporary_functions, turn) = Default::default();
        Self {
            raw: PrimaryClient(raw),
            pooled,
            pooled_begin,
            in_transaction,
            local_settings,
            temporary_functions,
            must_drop_functions: AtomicBool::new(false),
            turn,
        }
    }

    pub(crate) async fn query_typed(&self, sql: &str, parameters: Parameters<'_>) -> Result<Vec<Row>, Error> {
        self.run(sql, Box::pin(self.raw.query_typed(sql, parameters))).await
    }

    pub(crate) async fn query_typed_one(&self, sql: &str, parameters: Parameters<'_>) -> Result<Row, Error> {
        self.run(sql, Box::pin(self.raw.query_typed_one(sql, parameters))).await
    }

    /// Passes each row to `visit` as it arrives, so that the result need not fit in memory.
    pub async fn for_each_row(
        &self,
        sql: &str,
        parameters: Parameters<'_>,
        mut visit: impl FnMut(Row),
    ) -> Result<(), Error> {
        let statement = async {
            let mut rows = pin!(self.raw.query_typed_raw(sql, parameters.to_vec()).await?);
            while let Some(row) = rows.try_next().await? {
                visit(row);
            }
            Ok(())
        };
        self.run(sql, Box::pin(statement)).await
    }

    pub(crate) async fn execute_typed(&self, sql: &str, parameters: Parameters<'_>) -> Result<u64, Error> {
        self.run(sql, Box::pin(self.raw.execute_typed(sql, parameters))).await
    }

    /// Runs one or more statements that have no parameters.
    pub async fn batch_execute(&self, sql: &str) -> Result<(), Error> {
        self.run(sql, Box::pin(self.raw.batch_execute(sql))).await
    }

    /// Applies `name = value` settings to all later statements. A connection supports one such list.
    pub(crate) async fn set(&self, settings: &[&str]) -> Result<(), Error> {
        let statements = |set: &str| format!("{set} {}", settings.join(&format!("; {set} ")));
        if self.pooled {
            self.local_settings.get_or_init(|| statements("set local"));
            return Ok(());
        }
        self.raw.batch_execute(&statements("set")).await
    }

    /// Creates functions in `pg_temp` for later statements. Inside a transaction, call this after [`Self::begin`].
    pub(crate) async fn create_temporary_functions(
        &self,
        functions: TemporaryFunctions,
    ) -> Result<(), Error> {
        self.temporary_functions.get_or_init(|| functions);
        self.must_drop_functions.store(self.pooled && self.is_in_transaction(), Ordering::Relaxed);
        self.batch_execute(functions.create).await
    }

    /// Begins a READ COMMITTED transaction.
    pub(crate) async fn begin(&self) -> Result<(), Error> {
        self.note_begin();
        self.raw.batch_execute(&self.begin_sql()).await
    }

    /// Notes that the caller sends [`Self::begin_sql`] itself.
    pub(crate) fn note_begin(&self) {
        self.in_transaction.store(true, Ordering::Relaxed);
    }

    /// Ends the transaction with `commit` or `rollback`.
    pub async fn end(&self, command: &str) -> Result<(), Error> {
        self.in_transaction.store(false, Ordering::Relaxed);
        let must_drop = self.must_drop_functions.swap(false, Ordering::Relaxed) && command == "commit";
        let dropped =
            Box::pin(self.drop_functions(self.temporary_functions.get().filter(|_| must_drop))).await;
        dropped.and(self.raw.batch_execute(command).await)
    }

    async fn drop_functions(&self, functions: Option<&TemporaryFunctions>) -> Result<(), Error> {
        let Some(functions) = functions else { return Ok(()) };
        self.raw.batch_execute(functions.drop).await
    }

    /// Whether a transaction started by [`Self::begin`] is open.
    pub(crate) fn is_in_transaction(&self) -> bool {
        self.in_transaction.load(Ordering::Relaxed)
    }

    /// The statements that [`Self::begin`] runs.
    pub fn begin_sql(&self) -> String {
        if !self.pooled {
            return "begin isolation level read committed".to_owned();
        }
        format!("{}; {}", self.pooled_begin, self.local_settings.get().map_or("", String::as_str))
    }

    async fn run<T>(&self, sql: &str, statement: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        if !self.pooled || self.is_in_transaction() {
            return statement.await;
        }
        let functions = self.temporary_functions.get().filter(|_| sql.contains("pg_temp."));
        let begin = format!("{}; {}", self.begin_sql(), functions.map_or("", |functions| functions.create));
        let _turn = self.turn.lock().await;
        // The requests are sent at once, in this order. After an error, COMMIT rolls back.
        let (started, result, dropped, committed) = Box::pin(join4(
            self.raw.batch_execute(&begin),
            statement,
            self.drop_functions(functions),
            self.raw.batch_execute("commit"),
        ))
        .await;
        started.and(result).and_then(|value| dropped.and(committed).map(|()| value))
    }
}
