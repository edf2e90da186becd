//! A borrowed connection. Its transactions override the timeouts of the role, the database and the URL. Handlers
//! keep the default isolation level.
//!
//! Nothing is set for the session. Behind a transaction pooler, a session setting would be missing from the next
//! transaction and would leak to other clients. In the application's pool, it would leak to the application.

use std::sync::Arc;

use tokio_postgres::types::Type;

use super::connections::{Connections, Profile};
use super::driver::{RawConnection, Row};
use super::errors::{BoxError, describe, is_disconnect, is_read_only};
use super::fallbacks::Fallbacks;
use super::transaction::{GUARD, State, Transaction, Usage};
use super::watch::{Progress, Watch};
use crate::inbox::Parameters;

/// The class of the advisory lock by which `postrider.inbox_heartbeat` recognises a process.
const PROCESS_LOCK: i32 = 1_886_352_244;

/// The class of the advisory lock that tells the transactions of one process apart.
const LOAN_LOCK: i32 = 1_886_352_252;

/// Builds the statements that disable the timeouts in effect, or with `$1` all that the server has. A claim must be
/// able to wait for a concurrent copy, and `handle_limit` already bounds the handler.
const DISABLE_TIMEOUTS: &str = "
    select coalesce(string_agg(format('set local %s = 0;', name), ''), '') as statements
    from unnest(array['statement_timeout', 'lock_timeout', 'idle_in_transaction_session_timeout',
                      'transaction_timeout']) as name, current_setting(name, true) as setting
    where setting <> '0' or ($1 and setting is not null)";

/// An abandoned statement holds its claim until it ends, so the server should notice a disconnect.
const DETECT_DISCONNECT: &str = "set local client_connection_check_interval = '1s';";

/// A transaction without a handler has no reason to be idle, so the server can end it if the client is cut off.
const SHORT_CALL: &str = "set local idle_in_transaction_session_timeout = '20s'";

/// Returns a query for the backends that run a transaction of the process `$1` and of one of the loans `$2`.
pub(super) fn backends_of_loans() -> String {
    format!(
        "select pid from pg_catalog.pg_locks where locktype = 'advisory' and objsubid = 2 group by pid
        having bool_or(classid = {PROCESS_LOCK} and objid::int = $1)
            and bool_or(classid = {LOAN_LOCK} and objid::int = any ($2))"
    )
}

/// Returns a statement that ends and counts the sessions that the query `backends` selects.
///
/// A commit is left alone. If it waits for a synchronous standby, ending it would make it visible, and the message
/// would be acknowledged as a duplicate although a failover could still lose it.
pub(super) fn terminate(backends: &str) -> String {
    format!(
        "select count(pg_terminate_backend(pid)) from pg_catalog.pg_stat_activity where pid in ({backends})
            and wait_event is distinct from 'SyncRep'
            and not (state = 'active' and query ~* '^(close postrider_guard; )?commit')"
    )
}

/// Dropping a loan releases its connection, or closes it if it has failed or is inside a transaction.
pub(super) struct Loan<'a> {
    /// This is `None` only in the destructor.
    raw: Option<Box<dyn RawConnection>>,
    profile: Arc<Profile>,
    /// The loans whose sessions this one has yet to end.
    abandoned: Vec<i32>,
    usage: Usage<'a>,
}

impl Connections {
    pub(super) async fn borrow(&self) -> Result<Loan<'_>, BoxError> {
        let (raw, profile) = self.lend().await?;
        let is_new = profile.is_none();
        let mut loan = Loan {
            raw: Some(raw),
            profile: profile.unwrap_or_default(),
            abandoned: self.take_abandoned(),
            usage: Usage::new(self),
        };
        if is_new {
            loan.profile = Arc::new(loan.detect_profile().await?);
        }
        if !loan.abandoned.is_empty() {
            loan.end_abandoned_sessions().await?;
        }
        Ok(loan)
    }

    /// Like [`Loan::call`], on any connection.
    pub(super) async fn call(&self, call: &str, parameters: &Parameters<'_>) -> Result<Row, BoxError> {
        self.borrow().await?.call(call, parameters).await
    }
}

impl Loan<'_> {
    pub(super) fn watch(&self) -> Arc<Watch> {
        Arc::clone(&self.usage.watch)
    }

    /// Runs a statement that returns one row, in a READ COMMITTED transaction of its own.
    pub(super) async fn call(&mut self, call: &str, parameters: &Parameters<'_>) -> Result<Row, BoxError> {
        self.call_after(SHORT_CALL, call, parameters).await
    }

    /// Like [`Self::call`], with the privileges of the login. After SET ROLE, a session can neither examine nor end
    /// the login's other sessions.
    pub(super) async fn call_as_login(
        &mut self,
        call: &str,
        parameters: &Parameters<'_>,
    ) -> Result<Row, BoxError> {
        self.call_after(&format!("{SHORT_CALL}; set local role none"), call, parameters).await
    }

    async fn call_after(
        &mut self,
        setup: &str,
        call: &str,
        parameters: &Parameters<'_>,
    ) -> Result<Row, BoxError> {
        let mut transaction = self.begin(true, setup).await?;
        match transaction.query_one(call, parameters).await {
            Ok(row) => transaction.commit().await.map(|()| row),
            Err(error) => Err(transaction.fail(error).await),
        }
    }

    /// Begins a transaction that a handler cannot commit.
    pub(super) async fn begin_guarded(&mut self) -> Result<Transaction<'_>, BoxError> {
        self.begin(self.profile.read_committed, GUARD).await
    }

    /// Resolves [`State::GivenUp`]. If the server still has the transaction, the handler cannot have written outside it,
    /// and another attempt is safe. The question needs another connection, because this one would send the rollback.
    pub(super) async fn verify(&mut self, state: State) -> State {
        let Some(raw) = self.raw.as_mut().filter(|_| state == State::GivenUp) else { return state };
        raw.leave_pool();
        let (connections, loans) = (self.usage.connections, vec![self.usage.watch.loan]);
        let call = format!("select exists ({}) as is_open", backends_of_loans());
        let row =
            connections.call(&call, &[(&connections.process, Type::INT4), (&loans, Type::INT4_ARRAY)]).await;
        match row.and_then(|row| row.try_get("is_open")) {
            Ok(true) => State::Open,
            Ok(false) => State::Ended,
            Err(_) => State::Lost,
        }
    }

    async fn begin(&mut self, read_committed: bool, last_setup: &str) -> Result<Transaction<'_>, BoxError> {
        let usage = &self.usage;
        let raw = self.raw.as_mut().filter(|_| !usage.is_open()).ok_or("the database connection was lost")?;
        let setup = format!(
            "{} set local postrider.any_isolation = on;
            select pg_advisory_xact_lock_shared({PROCESS_LOCK}, {}), pg_advisory_xact_lock_shared({LOAN_LOCK}, {});
            {last_setup}",
            self.profile.overrides, usage.connections.process, usage.watch.loan
        );
        *usage.watch.progress() = Progress::default();
        usage.set_open(true);
        match usage.wait(raw.begin(read_committed, setup)).await {
            Ok(raw) => Ok(Transaction::new(raw, usage)),
            Err(error) => {
                if is_read_only(&*error) {
                    usage.connections.on_dead(&*error);
                }
                Err(error)
            }
        }
    }

    async fn detect_profile(&mut self) -> Result<Profile, BoxError> {
        // One profile serves all connections of the application's pool, whose sessions can differ.
        let is_shared = self.usage.connections.driver.pool().is_some();
        let mut transaction = self.begin(true, "").await?;
        let timeouts = transaction.query_one(DISABLE_TIMEOUTS, &[(&is_shared, Type::BOOL)]).await?;
        let mut overrides: String = timeouts.try_get("statements")?;
        let read_committed = Fallbacks::needs_read_committed(&mut transaction).await?;
        // Not every platform supports this setting.
        match transaction.execute(DETECT_DISCONNECT).await {
            Ok(_) => overrides.push_str(DETECT_DISCONNECT),
            Err(error) if is_disconnect(&*error) => return Err(error),
            Err(error) => tracing::debug!("failed to set client_connection_check_interval: {error}"),
        }
        transaction.roll_back().await?;
        Ok(Profile { overrides, read_committed })
    }

    /// A session whose client was cut off keeps its locks, and would block the next attempt at its message.
    async fn end_abandoned_sessions(&mut self) -> Result<(), BoxError> {
        let call = terminate(&backends_of_loans());
        let (process, loans) = (self.usage.connections.process, self.abandoned.clone());
        match self.call_as_login(&call, &[(&process, Type::INT4), (&loans, Type::INT4_ARRAY)]).await {
            Ok(_) => {}
            Err(error) if self.usage.is_open() => return Err(error),
            Err(error) => tracing::warn!("cannot end abandoned database sessions: {}", describe(&*error)),
        }
        self.abandoned.clear();
        Ok(())
    }
}

impl Drop for Loan<'_> {
    fn drop(&mut self) {
        let usage = &self.usage;
        if let Some(raw) = self.raw.take().filter(|raw| usage.is_reusable() && !raw.is_broken()) {
            usage.connections.release(raw, Arc::clone(&self.profile));
        } else {
            self.abandoned.extend(usage.is_open().then_some(usage.watch.loan));
            usage.connections.on_discarded(&self.abandoned);
        }
    }
}
