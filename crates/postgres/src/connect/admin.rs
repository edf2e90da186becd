//! The admin connection, which runs ordinary SQL on the server that the slot is streamed from.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_postgres::{Row, Statement};

use crate::connect::client::{Parameter, SqlClient, text_parameters};
use crate::connect::driver::{Answer, Driver};
use crate::connect::encoding::Encoding;
use crate::connect::foreign_code::{ForeignError, SEARCH_PATH_FIX};
use crate::connect::idle::IdleTimer;
use crate::connect::server::Server;
use crate::connect::server_timeouts::ServerTimeouts;
use crate::connect::socket::Endpoint;
use crate::connect::sqlstate::{self, Operation};
use crate::connect::timeline::Primary;
use crate::error::Error;
use crate::sql::checkpoint::Checkpoints;

/// An SQL connection. Clones share it, and it closes when the last one is dropped.
///
/// Every call has a timeout, except in an operator's command. Reconnect after an [`Error::Outage`].
#[derive(Clone)]
pub struct Admin(pub(crate) Arc<Session>);

pub(crate) struct Session {
    pub(crate) server: Server,
    pub(crate) endpoint: Endpoint,
    pub(crate) client: SqlClient,
    /// Whether the server can decode the WAL. Otherwise some providers disable the WAL functions.
    pub(crate) logical: bool,
    /// The major version, such as 15.
    pub(crate) version: u32,
    pub(crate) encoding: Encoding,
    /// The cluster and timeline at login. `None` on a standby, or if they could not be read.
    pub(crate) primary: Option<Primary>,
    /// The text and prepared form of the most recent statement for each purpose; see [`Admin::prepared`].
    pub(super) prepared: Mutex<HashMap<&'static str, (String, Statement)>>,
    pub(crate) checkpoints: Checkpoints,
    pub(super) idle: IdleTimer,
    pub(crate) timeouts: ServerTimeouts,
    /// The task of [`Admin::start_heartbeat`], if it is running.
    pub(super) heartbeat: Mutex<JoinSet<()>>,
    pub(super) driver: Driver,
}

/// The timeout for short statements.
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// A commit may run deferred triggers and wait for a synchronous standby.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(60);
/// After this long without a call, a connection must answer a ping before it gets a call with a long timeout.
const PING_AFTER: Duration = Duration::from_secs(1);
/// The longest pause between two reports about a call without a deadline.
const REPORT_EVERY: Duration = Duration::from_secs(60);
/// Each rollback lets the competing transaction finish, so a few attempts are enough.
const ROLLBACK_ATTEMPTS: u32 = 5;

impl Admin {
    /// The server it is connected to, for logs.
    pub fn endpoint(&self) -> String {
        self.0.endpoint.to_string()
    }

    /// The settings with which it connected.
    pub fn server(&self) -> &Server {
        &self.0.server
    }

    /// The driver's client, for statements that the other methods do not cover. Its calls have no timeout.
    pub fn client(&self) -> &SqlClient {
        &self.0.client
    }

    /// The encoding of the database.
    pub fn encoding(&self) -> Encoding {
        self.0.encoding
    }

    /// Whether the server can decode the WAL.
    pub fn can_decode(&self) -> bool {
        self.0.logical
    }

    /// The cluster and timeline at login. `None` on a standby, or if they could not be read.
    pub fn primary(&self) -> Option<&Primary> {
        self.0.primary.as_ref()
    }

    /// The server's major version, such as 15.
    pub fn version(&self) -> u32 {
        self.0.version
    }

    /// Prepares a statement, unless the last call for the same `what` had the same text. The connection must not be pooled.
    pub(crate) async fn prepared(&self, what: &'static str, text: &str) -> Result<Statement, Error> {
        // The lock is not held during the call, because a caller that is no longer polled would block the others.
        let prepared = || self.0.prepared.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, statement)) = prepared().get(what).filter(|(cached, _)| cached == text) {
            return Ok(statement.clone());
        }
        let prepare = self.0.client.raw.prepare(text);
        let statement = self.with_timeout(what, Operation::Relay, QUERY_TIMEOUT, prepare).await?;
        prepared().insert(what, (text.to_owned(), statement.clone()));
        Ok(statement)
    }

    /// Runs a statement whose only parameter is the slot name. Returns the number of affected rows.
    pub async fn execute(
        &self,
        what: &str,
        operation: Operation,
        statement: &str,
        slot: &str,
    ) -> Result<u64, Error> {
        self.execute_with(what, operation, statement, &[slot]).await
    }

    /// Runs a statement with text parameters, and returns the number of rows that it affected.
    pub async fn execute_with(
        &self,
        what: &str,
        operation: Operation,
        statement: &str,
        parameters: &[&str],
    ) -> Result<u64, Error> {
        let parameters = text_parameters(parameters);
        let execution = self.0.client.execute_typed(statement, &parameters);
        self.with_timeout(what, operation, QUERY_TIMEOUT, execution).await
    }

    /// Runs a query with text parameters.
    pub async fn query(
        &self,
        what: &str,
        operation: Operation,
        statement: &str,
        parameters: &[&str],
    ) -> Result<Vec<Row>, Error> {
        self.query_within(what, operation, QUERY_TIMEOUT, statement, &text_parameters(parameters)).await
    }

    /// Whether a query with text parameters returns a row.
    pub async fn exists(
        &self,
        what: &str,
        operation: Operation,
        statement: &str,
        parameters: &[&str],
    ) -> Result<bool, Error> {
        let rows = self.query(what, operation, statement, parameters).await?;
        Ok(!rows.is_empty())
    }

    /// Runs a query with nullable text parameters.
    pub async fn query_nullable(
        &self,
        what: &str,
        operation: Operation,
        statement: &str,
        parameters: &[Option<&str>],
    ) -> Result<Vec<Row>, Error> {
        self.query_within(what, operation, QUERY_TIMEOUT, statement, &text_parameters(parameters)).await
    }

    /// Runs a query with its own timeout and parameters of any type.
    pub async fn query_within(
        &self,
        what: &str,
        operation: Operation,
        limit: Duration,
        statement: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<Row>, Error> {
        self.with_timeout(what, operation, limit, self.0.client.query_typed(statement, parameters)).await
    }

    /// Begins a READ COMMITTED transaction, also through a pooler.
    pub async fn begin(&self, what: &str) -> Result<(), Error> {
        self.with_timeout(what, Operation::Relay, QUERY_TIMEOUT, self.0.client.begin()).await
    }

    /// Ends a transaction with `commit` or `rollback`.
    pub async fn end(&self, what: &str, command: &str) -> Result<(), Error> {
        self.with_timeout(what, Operation::Relay, COMMIT_TIMEOUT, self.0.client.end(command)).await
    }

    /// Runs `transaction`, and repeats it after a deadlock or a serialization failure. Within an enclosing transaction
    /// it runs once, because only the whole of that transaction can be repeated.
    pub async fn retry_on_rollback<T, F>(&self, transaction: impl Fn() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let mut attempts_left = if self.0.client.is_in_transaction() { 1 } else { ROLLBACK_ATTEMPTS };
        loop {
            attempts_left -= 1;
            match transaction().await {
                Err(error) if attempts_left > 0 && error.is_transaction_rollback() => {}
                result => return result,
            }
        }
    }

    /// See [`SqlClient::set`].
    pub(crate) async fn set(&self, what: &str, settings: &[&str]) -> Result<(), Error> {
        self.with_timeout(what, Operation::Relay, QUERY_TIMEOUT, self.0.client.set(settings)).await
    }

    /// Runs statements without parameters or results.
    pub async fn batch(&self, what: &str, operation: Operation, sql: &str) -> Result<(), Error> {
        self.with_timeout(what, operation, QUERY_TIMEOUT, self.0.client.batch_execute(sql)).await
    }

    /// Awaits a call of the client and classifies its error. `what` names the call in error messages.
    pub async fn with_timeout<T>(
        &self,
        what: &str,
        operation: Operation,
        limit: Duration,
        answer: impl Future<Output = Result<T, tokio_postgres::Error>>,
    ) -> Result<T, Error> {
        let call = self.0.idle.start_call();
        // A gateway that has forgotten the connection drops its packets, which looks like a slow statement.
        if limit > QUERY_TIMEOUT && call.idle_before > PING_AFTER && self.0.server.on_slow_call.is_none() {
            let ping = Box::pin(self.0.client.raw.batch_execute(""));
            self.await_answer(what, operation, QUERY_TIMEOUT, ping).await?;
        }
        self.await_answer(what, operation, limit, Box::pin(answer)).await
    }

    async fn await_answer<T>(
        &self,
        what: &str,
        operation: Operation,
        limit: Duration,
        answer: impl Future<Output = Result<T, tokio_postgres::Error>>,
    ) -> Result<T, Error> {
        let answer = self.0.driver.call(answer);
        let answer = match self.0.server.on_slow_call {
            Some(report) => Ok(Box::pin(report_while_waiting(answer, |waited| report(what, waited))).await),
            None => timeout(limit, answer).await,
        };
        match answer {
            Ok(Answer { is_unreplicated: true, .. }) => {
                Err(Error::outage(what, "it is committed, but no synchronous standby has confirmed it"))
            }
            Ok(Answer { value: Ok(answer), .. }) => Ok(answer),
            Ok(Answer { value: Err(e), .. }) => Err(self.classify(what, operation, &e).await),
            Err(_) => Err(Error::Outage(format!("{what}: no answer within {} s", limit.as_secs()).into())),
        }
    }

    /// Classifies the failure of a statement. If a function of the application has missed an object, this looks for
    /// the object on another connection, because the failure may have aborted a transaction.
    pub(crate) fn classify<'a>(
        &'a self,
        what: &'a str,
        operation: Operation,
        error: &'a tokio_postgres::Error,
    ) -> BoxFuture<'a, Error> {
        Box::pin(async move {
            let foreign = error.as_db_error().and_then(ForeignError::of);
            let Some((name, foreign)) = foreign.and_then(|error| Some((error.unqualified_name()?, error)))
            else {
                let error = sqlstate::sql(what, operation, error, &self.0.server);
                return self.with_own_roles(operation, error).await;
            };
            let lookup = async {
                let (admin, names) = (self.second_connection().await.ok()?, [foreign.function, name]);
                let rows =
                    admin.0.client.query_typed(SEARCH_PATH_FIX, &text_parameters(&names)).await.ok()?;
                rows.first().map(|row| row.get(0))
            };
            let fix = tokio::time::timeout(QUERY_TIMEOUT, lookup).await.ok().flatten();
            foreign.explain(what, &self.0.server.user, fix)
        })
    }
}

/// Awaits `answer`, and calls `report` with the time waited so far at growing intervals.
async fn report_while_waiting<T>(answer: impl Future<Output = T>, report: impl Fn(Duration)) -> T {
    let (mut answer, mut waited) = (pin!(answer), Duration::ZERO);
    loop {
        let pause = waited.clamp(QUERY_TIMEOUT, REPORT_EVERY);
        if let Ok(answer) = timeout(pause, &mut answer).await {
            return answer;
        }
        waited += pause;
        report(waited);
    }
}
