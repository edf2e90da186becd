//! A borrowed connection. Its transactions override the timeouts of the role, the database and the URL. Handlers
//! keep the default isolation level.
//!
//! Nothing is set for the session. Behind a transaction pooler, a session setting would be missing from the next
//! transaction and would leak to other clients. In the application's pool, it would leak to the application.

use std::sync::Arc;
use std::time::Duration;

use tokio_postgres::types::Type;

use super::connections::{Connections, LOCK_WAIT, Profile};
use super::judge::Phase;
use super::transaction::{GUARD, State, Transaction, Usage};
use crate::consumer::database::driver::{RawConnection, Row};
use crate::consumer::errors::{BoxError, is_read_only};
use crate::inbox::Parameters;

/// Builds the statements that disable the timeouts in effect, or with `$1` all that the server has. The library sets
/// its own where it needs them, and `handle_limit` bounds the handler.
const PROFILE: &str = "
    select coalesce(string_agg(format('set local %s = 0;', name), ''), '') as statements,
        version() like '%linux%' as is_linux
    from unnest(array['statement_timeout', 'lock_timeout', 'transaction_timeout']) as name,
        current_setting(name, true) as setting
    where setting <> '0' or ($1 and setting is not null)";

/// An abandoned statement holds its claim until it ends, so the server should notice a disconnect.
const DETECT_DISCONNECT: &str = "set local client_connection_check_interval = '1s';";

/// A transaction without a handler has no reason to be idle, so the server can end it if the client is cut off.
const SHORT_CALL: &str = "set local idle_in_transaction_session_timeout = '20s';";

/// Only a commit that has a ticket may wait for a standby, because any other is abandoned at the deadline.
const LOCAL_COMMIT: &str = "set local synchronous_commit = local;";

/// The time by which the server's limit on a handler's transaction exceeds `handle_limit`. A process that is running
/// thus reaches its own limit first.
const SERVER_MARGIN: Duration = Duration::from_secs(2);

/// Whether a commit is the reason for acknowledging a message, and so must reach the synchronous standbys.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Durability {
    Local,
    Replicated,
}

/// Dropping a loan releases its connection, or closes it if it has failed or is inside a transaction.
pub(crate) struct Loan<'a> {
    /// This is `None` until there is a connection, and in the destructor.
    raw: Option<Box<dyn RawConnection>>,
    profile: Arc<Profile>,
    usage: Usage<'a>,
}

impl Connections {
    pub(crate) async fn borrow(&self) -> Result<Loan<'_>, BoxError> {
        let usage = Usage::new(self);
        let mut loan = Loan { raw: None, profile: Arc::default(), usage };
        let (raw, profile) = loan.usage.watch.wait(Phase::Starting, self.lend()).await?;
        loan.raw = Some(raw);
        loan.profile = match profile {
            Some(profile) => profile,
            None => Arc::new(loan.detect_profile().await?),
        };
        Ok(loan)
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
        let mut setup = set_timeout("lock_timeout", lock_wait)
            + &set_timeout("statement_timeout", statement_limit)
            + SHORT_CALL;
        if durability == Durability::Local {
            setup.push_str(LOCAL_COMMIT);
        }
        let mut transaction = self.begin(true, &setup).await?;
        let row = match transaction.query_one(call, parameters).await {
            Ok(row) => row,
            Err(error) => return Err(transaction.fail(error).await),
        };
        if durability == Durability::Replicated {
            transaction.keep_ticket(&row)?;
        }
        transaction.commit().await.map(|()| row)
    }

    /// Begins a transaction that a handler cannot commit. Its claim has to reset `lock_timeout`.
    ///
    /// The server ends the session if the process is silent for longer than `handle_limit`, whether it owes a statement
    /// or has stopped reading a result. Neither timeout ends a wait for a standby.
    pub(crate) async fn begin_guarded(&mut self, lock_wait: Duration) -> Result<Transaction<'_>, BoxError> {
        let limit = self.usage.connections.handle_limit + SERVER_MARGIN;
        let mut setup = set_timeout("lock_timeout", lock_wait)
            + &set_timeout("idle_in_transaction_session_timeout", limit);
        if self.profile.is_linux {
            setup.push_str(&set_timeout("tcp_user_timeout", limit));
        }
        self.begin(false, &(setup + GUARD)).await
    }

    /// Resolves [`State::GivenUp`]. If the server still has the transaction, the handler cannot have written outside it,
    /// and another attempt is safe. The question needs another connection, because this one would send the rollback.
    pub(crate) async fn verify(&mut self, state: State) -> State {
        let Some(raw) = self.raw.as_mut().filter(|_| state == State::GivenUp) else { return state };
        raw.leave_pool();
        let Some(ticket) = self.usage.ticket() else { return State::Lost };
        match self.usage.connections.is_in_progress(&ticket).await {
            Ok(true) => State::Open,
            Ok(false) => State::Ended,
            Err(_) => State::Lost,
        }
    }

    async fn begin(&mut self, read_committed: bool, last_setup: &str) -> Result<Transaction<'_>, BoxError> {
        let usage = &self.usage;
        let raw = self.raw.as_mut().filter(|_| !usage.is_open()).ok_or("the database connection was lost")?;
        let setup =
            format!("{} set local postrider.any_isolation = on; {last_setup}", self.profile.overrides);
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

    async fn detect_profile(&mut self) -> Result<Profile, BoxError> {
        // One profile serves all connections of the application's pool, whose sessions can differ.
        let is_shared = self.usage.connections.driver.pool().is_some();
        let mut transaction = self.begin(true, "").await?;
        let row = transaction.query_one(PROFILE, &[(&is_shared, Type::BOOL)]).await?;
        transaction.roll_back().await?;
        let mut profile =
            Profile { overrides: row.try_get("statements")?, is_linux: row.try_get("is_linux")? };
        if profile.is_linux {
            profile.overrides.push_str(DETECT_DISCONNECT);
        }
        Ok(profile)
    }
}

impl Drop for Loan<'_> {
    fn drop(&mut self) {
        let (usage, is_aborted) = (&self.usage, self.is_aborted());
        if is_aborted {
            usage.connections.discard_idle();
        }
        let Some(raw) = self.raw.take() else { return };
        if usage.is_reusable() && !is_aborted && !raw.is_broken() {
            usage.connections.release(raw, Arc::clone(&self.profile));
        } else {
            usage.connections.on_discarded();
        }
    }
}

/// Returns a statement that sets a timeout. PostgreSQL takes 0 for none, and has 31 bits for the milliseconds.
fn set_timeout(name: &str, limit: Duration) -> String {
    format!("set local {name} = {};", limit.as_millis().clamp(1, (1 << 31) - 1))
}
