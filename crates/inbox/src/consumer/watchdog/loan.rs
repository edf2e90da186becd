//! A borrowed connection. Its transactions override the timeouts of the role, the database and the URL. Handlers
//! keep the default isolation level.
//!
//! Nothing is set for the session. Behind a transaction pooler, a session setting would be missing from the next
//! transaction and would leak to other clients. In the application's pool, it would leak to the application.

use std::sync::Arc;
use std::time::Duration;

use tokio_postgres::types::Type;

use super::connections::{Connections, LOCK_WAIT, Profile};
use super::judge::{Phase, Waiting};
use super::transaction::{GUARD, State, Transaction, Usage};
use super::watch::Purpose;
use crate::consumer::database::driver::{RawConnection, Row};
use crate::consumer::errors::{BoxError, is_disconnect, is_read_only};
use crate::inbox::Parameters;

/// The class of the advisory lock by which heartbeats recognise a transaction.
const LOCK_CLASS: i32 = 1_886_352_244;

/// Builds the statements that disable the timeouts in effect, or with `$1` all that the server has. The library sets
/// its own where it needs them, and `handle_limit` bounds the handler.
const DISABLE_TIMEOUTS: &str = "
    select coalesce(string_agg(format('set local %s = 0;', name), ''), '') as statements
    from unnest(array['statement_timeout', 'lock_timeout', 'idle_in_transaction_session_timeout',
                      'transaction_timeout']) as name, current_setting(name, true) as setting
    where setting <> '0' or ($1 and setting is not null)";

/// An abandoned statement holds its claim until it ends, so the server should notice a disconnect.
const DETECT_DISCONNECT: &str = "set local client_connection_check_interval = '1s';";

/// A transaction without a handler has no reason to be idle, so the server can end it if the client is cut off.
const SHORT_CALL: &str = "set local idle_in_transaction_session_timeout = '20s'";

/// Dropping a loan releases its connection, or closes it if it has failed or is inside a transaction.
pub(crate) struct Loan<'a> {
    /// This is `None` until there is a connection, and in the destructor.
    raw: Option<Box<dyn RawConnection>>,
    profile: Arc<Profile>,
    usage: Usage<'a>,
}

impl Connections {
    pub(crate) async fn borrow(&self) -> Result<Loan<'_>, BoxError> {
        self.borrow_for(Purpose::Work).await
    }

    pub(crate) async fn borrow_for(&self, purpose: Purpose) -> Result<Loan<'_>, BoxError> {
        let usage = Usage::new(self, self.watchdog.watch(purpose));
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
    /// Whether the watchdog has ended a wait. That is an outage, whatever errors have followed from it.
    pub(crate) fn is_aborted(&self) -> bool {
        self.usage.watch.is_aborted()
    }

    /// Runs a statement that returns one row, in a READ COMMITTED transaction of its own.
    pub(crate) async fn call(&mut self, call: &str, parameters: &Parameters<'_>) -> Result<Row, BoxError> {
        self.call_with(self.usage.connections.claim_wait(), call, parameters).await
    }

    /// Like [`Self::call`], but waits only briefly for a lock.
    pub(crate) async fn call_impatiently(
        &mut self,
        call: &str,
        parameters: &Parameters<'_>,
    ) -> Result<Row, BoxError> {
        self.call_with(LOCK_WAIT, call, parameters).await
    }

    async fn call_with(
        &mut self,
        lock_wait: Duration,
        call: &str,
        parameters: &Parameters<'_>,
    ) -> Result<Row, BoxError> {
        // A wait for a lock must end with its own error.
        let statement_limit = self.usage.connections.claim_wait() + Duration::from_secs(1);
        let timeouts =
            set_timeout("lock_timeout", lock_wait) + &set_timeout("statement_timeout", statement_limit);
        let mut transaction = self.begin(true, &(timeouts + SHORT_CALL)).await?;
        match transaction.query_one(call, parameters).await {
            Ok(row) => transaction.commit().await.map(|()| row),
            Err(error) => Err(transaction.fail(error).await),
        }
    }

    /// Begins a transaction that a handler cannot commit. Its claim has to reset `lock_timeout`.
    pub(crate) async fn begin_guarded(&mut self, lock_wait: Duration) -> Result<Transaction<'_>, BoxError> {
        self.begin(false, &(set_timeout("lock_timeout", lock_wait) + GUARD)).await
    }

    /// Resolves [`State::GivenUp`]. If the server still has the transaction, the handler cannot have written outside it,
    /// and another attempt is safe. The question needs another connection, because this one would send the rollback.
    pub(crate) async fn verify(&mut self, state: State) -> State {
        let Some(raw) = self.raw.as_mut().filter(|_| state == State::GivenUp) else { return state };
        raw.leave_pool();
        self.usage.watch.enter(Phase::Handler, Waiting::No);
        let call = format!(
            "select exists (select from pg_catalog.pg_locks
                where locktype = 'advisory' and classid = {LOCK_CLASS} and objsubid = 2 and objid::int = $1) as is_open"
        );
        let row = self.usage.connections.call(&call, &[(&self.usage.watch.number, Type::INT4)]).await;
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
            "{} set local postrider.any_isolation = on; select pg_advisory_xact_lock_shared({LOCK_CLASS}, {}); {last_setup}",
            self.profile.overrides, usage.watch.number
        );
        usage.watch.restart();
        usage.set_open(true);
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
        let timeouts = transaction.query_one(DISABLE_TIMEOUTS, &[(&is_shared, Type::BOOL)]).await?;
        let mut overrides: String = timeouts.try_get("statements")?;
        // Not every platform supports this setting.
        match transaction.execute(DETECT_DISCONNECT).await {
            Ok(_) => overrides.push_str(DETECT_DISCONNECT),
            Err(error) if is_disconnect(&*error) => return Err(error),
            Err(error) => tracing::debug!("failed to set client_connection_check_interval: {error}"),
        }
        transaction.roll_back().await?;
        Ok(Profile { overrides })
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
            return;
        }
        if usage.is_open() {
            usage.watch.abandon();
        }
        usage.connections.on_discarded();
    }
}

/// Returns a statement that sets a timeout. PostgreSQL takes 0 for none, and has 31 bits for the milliseconds.
fn set_timeout(name: &str, limit: Duration) -> String {
    format!("set local {name} = {};", limit.as_millis().clamp(1, (1 << 31) - 1))
}
