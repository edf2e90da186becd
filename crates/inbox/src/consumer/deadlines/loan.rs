//! A borrowed connection. Its transactions override the timeouts of the role, the database and the URL. Handlers
//! keep the default isolation level.
//!
//! Nothing is set for the session. Behind a transaction pooler, a session setting would be missing from the next
//! transaction and would leak to other clients. In the application's pool, it would leak to the application.

use std::time::Duration;

use super::connections::{Connections, LOCK_WAIT};
use super::judge::Phase;
use super::transaction::{State, Transaction, Usage};
use crate::consumer::database::driver::{RawConnection, Row};
use crate::consumer::errors::{BoxError, is_read_only};
use crate::inbox::Parameters;

/// A transaction without a handler has no reason to be idle, so the server can end it if the client is cut off.
const SHORT_CALL: Duration = Duration::from_secs(20);

/// Only a commit that has a ticket may wait for a standby, because any other is abandoned at the deadline.
const LOCAL_COMMIT: &str = "set local synchronous_commit = local;";

/// An expression that turns `transaction_timeout` off. That setting needs PostgreSQL 17.
pub(crate) const NO_TRANSACTION_TIMEOUT: &str = "case when current_setting('transaction_timeout', true) <> '0' \
    then set_config('transaction_timeout', '0', true) end";

/// Whether a commit is the reason for acknowledging a message, and so must reach the synchronous standbys.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Durability {
    Local,
    Replicated,
}

/// Dropping a loan releases its connection, or closes it if it has failed or is inside a transaction.
pub(crate) struct Loan<'a> {
    /// This is `None` only in the destructor.
    raw: Option<Box<dyn RawConnection>>,
    usage: Usage<'a>,
}

impl Connections {
    pub(crate) async fn borrow(&self) -> Result<Loan<'_>, BoxError> {
        let usage = Usage::new(self);
        let raw = usage.watch.wait(Phase::Starting, self.lend()).await?;
        Ok(Loan { raw: Some(raw), usage })
    }

    /// Like [`Self::borrow`], for a caller whose locks the connections of the application's pool may be waiting for.
    pub(super) async fn borrow_outside_pool(&self) -> Result<Loan<'_>, BoxError> {
        let usage = Usage::new(self);
        let raw = usage.watch.wait(Phase::Starting, self.driver.database_outside_pool()).await?;
        Ok(Loan { raw: Some(raw), usage })
    }

    /// Like [`Loan::call`], on any connection.
    pub(crate) async fn call(&self, call: &str, parameters: &Parameters<'_>) -> Result<Row, BoxError> {
        self.borrow().await?.call(call, parameters).await
    }
}

impl Loan<'_> {
    /// Whether a wait has been ended at the deadline. That is an outage, whatever errors have followed from it.
    pub(crate) fn is_aborted(&self) -> bool {
        self.usage.watch.is_aborted()
    }

    /// Runs a statement that returns one row, in a READ COMMITTED transaction of its own. A failover can undo it.
    pub(crate) async fn call(&mut self, call: &str, parameters: &Parameters<'_>) -> Result<Row, BoxError> {
        self.call_with(self.usage.connections.claim_wait(), Durability::Local, call, parameters).await
    }

    /// Like [`Self::call`], but the commit waits for any synchronous standby. The statement must select
    /// [`TICKET`](super::ticket::TICKET).
    pub(crate) async fn call_durably(
        &mut self,
        call: &str,
        parameters: &Parameters<'_>,
    ) -> Result<Row, BoxError> {
        self.call_with(self.usage.connections.claim_wait(), Durability::Replicated, call, parameters).await
    }

    /// Like [`Self::call`], but waits only briefly for a lock.
    pub(crate) async fn call_impatiently(
        &mut self,
        call: &str,
        parameters: &Parameters<'_>,
    ) -> Result<Row, BoxError> {
        self.call_with(LOCK_WAIT, Durability::Local, call, parameters).await
    }

    async fn call_with(
        &mut self,
        lock_wait: Duration,
        durability: Durability,
        call: &str,
        parameters: &Parameters<'_>,
    ) -> Result<Row, BoxError> {
        // A wait for a lock must end with its own error.
        let statement_limit = self.usage.connections.claim_wait() + Duration::from_secs(1);
        let mut setup = limits(lock_wait, statement_limit);
        if durability == Durability::Local {
            setup.push_str(LOCAL_COMMIT);
        }
        let mut transaction = self.begin(true, setup).await?;
        let row = match transaction.query_one(call, parameters).await {
            Ok(row) => row,
            Err(error) => return Err(transaction.fail(error).await),
        };
        if durability == Durability::Replicated {
            transaction.keep_ticket(row.try_get("ticket")?);
        }
        transaction.commit().await.map(|()| row)
    }

    /// Begins a handler's transaction, whose first query must call `inbox_claim_guarded`.
    ///
    /// That function sets the timeouts too, but not for its own statement, and a handler's error would undo them.
    pub(crate) async fn begin_guarded(&mut self) -> Result<Transaction<'_>, BoxError> {
        let limit = milliseconds(self.usage.connections.server_limit());
        let setup = format!(
            "set local statement_timeout = {limit}; set local idle_in_transaction_session_timeout = {limit}; \
            savepoint postrider_guard"
        );
        self.begin(false, setup).await
    }

    /// Resolves [`State::GivenUp`]. If the server still has the transaction, the handler cannot have written outside it,
    /// and another attempt is safe. The question needs another connection, because this one would send the rollback.
    pub(crate) async fn verify(&mut self, state: State) -> State {
        if state != State::GivenUp {
            return state;
        }
        let Some(ticket) = self.usage.ticket() else { return State::Lost };
        match self.usage.connections.is_in_progress(&ticket).await {
            Ok(true) => State::Open,
            Ok(false) => State::Ended,
            Err(_) => State::Lost,
        }
    }

    async fn begin(&mut self, read_committed: bool, setup: String) -> Result<Transaction<'_>, BoxError> {
        let usage = &self.usage;
        let raw = self.raw.as_mut().filter(|_| !usage.is_open()).ok_or("the database connection was lost")?;
        usage.on_begin();
        match usage.wait(Phase::Starting, raw.begin(read_committed, setup)).await {
            Ok(raw) => Ok(Transaction::new(raw, usage)),
            Err(error) => {
                if is_read_only(&*error) {
                    usage.connections.discard_idle();
                }
                Err(error)
            }
        }
    }
}

impl Drop for Loan<'_> {
    fn drop(&mut self) {
        let connections = self.usage.connections;
        if self.is_aborted() {
            connections.discard_idle();
        } else if let Some(raw) = self.raw.take().filter(|raw| self.usage.is_reusable() && !raw.is_broken()) {
            connections.release(raw);
        }
    }
}

/// Converts a timeout for PostgreSQL, which takes 0 for no timeout and has 31 bits for the milliseconds.
pub(crate) fn milliseconds(limit: Duration) -> i32 {
    limit.as_millis().max(1).try_into().unwrap_or(i32::MAX)
}

/// Returns the statements that start a transaction without a handler.
///
/// The server ends the session if the process owes it a statement for [`SHORT_CALL`], or leaves a result unread for as
/// long. It also ends a running statement soon after the connection is closed. None of this ends a wait for a standby.
/// Other systems than Linux refuse or log the settings for the socket.
fn limits(lock_wait: Duration, statement: Duration) -> String {
    let [lock_wait, statement, silence] = [lock_wait, statement, SHORT_CALL].map(milliseconds);
    format!(
        "set local lock_timeout = {lock_wait}; set local statement_timeout = {statement}; \
        set local idle_in_transaction_session_timeout = {silence}; set local postrider.any_isolation = on; \
        select {NO_TRANSACTION_TIMEOUT}, \
        case when version() like '%linux%' then concat(set_config('tcp_user_timeout', '{silence}', true), \
            set_config('client_connection_check_interval', '1000', true)) end;"
    )
}
