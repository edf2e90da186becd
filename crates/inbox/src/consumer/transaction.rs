//! Starts the consumer's transactions, overriding the timeouts of the role, the database and the URL. Handlers
//! keep the default isolation level.
//!
//! Nothing is set for the session. Behind a transaction pooler, a session setting would be missing from the next
//! transaction and would leak to other clients.

use futures_util::future::join;
use tokio_postgres::error::{DbError, SqlState};
use tokio_postgres::{Client, IsolationLevel, Row, SimpleQueryMessage, Transaction};

use super::claim::{Claim, Claimed};
use super::connect::Database;
use crate::error::Error;
use crate::inbox::{Inbox, Parameters};

/// Builds the statements that disable the timeouts in effect. A claim must be able to wait for a concurrent copy,
/// and `handle_limit` already bounds the handler.
const DISABLE_TIMEOUTS: &str = "
    select coalesce(string_agg(format('set local %s = 0;', name), ''), '')
    from unnest(array['statement_timeout', 'lock_timeout', 'idle_in_transaction_session_timeout',
                      'transaction_timeout']) as name
    where current_setting(name, true) <> '0'";

/// An abandoned statement holds its claim until it ends, so the server should notice a disconnect.
const DETECT_DISCONNECT: &str = "set local client_connection_check_interval = '1s'";

/// A commit runs the query of a held cursor, and this one fails. The cursor and the savepoint exist only in the
/// consumer's transaction, so they also reveal that a handler has replaced it.
const GUARD: &str = "declare postrider_guard cursor with hold
    for select current_setting('postrider: a handler must not commit'); savepoint postrider_guard";

/// What has become of the consumer's transaction when a handler fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Open,
    /// The handler has committed or rolled back.
    Ended,
    Lost,
}

impl Database {
    /// Determines which settings this connection's transactions must override. They also take the lock by which
    /// `postrider.inbox_heartbeat` recognises the process.
    pub(super) async fn detect_overrides(&mut self, process: i32) -> Result<(), Error> {
        let timeouts: String = self.client.query_typed_one(DISABLE_TIMEOUTS, &[]).await?.try_get(0)?;
        self.overrides = format!(
            "{timeouts} set local postrider.any_isolation = on;
            select pg_advisory_xact_lock_shared(1886352244, {process});"
        );
        let transaction = self.client.transaction().await?;
        // Not every platform supports this setting.
        match transaction.batch_execute(DETECT_DISCONNECT).await {
            Ok(()) => self.overrides.push_str(DETECT_DISCONNECT),
            Err(error) => tracing::debug!("failed to set client_connection_check_interval: {error}"),
        }
        Ok(transaction.rollback().await?)
    }

    /// Begins a transaction for the consumer's own records.
    pub(super) async fn begin(&mut self) -> Result<Transaction<'_>, Error> {
        let transaction = start(&mut self.client, true).await?;
        transaction.batch_execute(&self.overrides).await?;
        Ok(transaction)
    }

    /// Runs a statement that returns one row, in a READ COMMITTED transaction of its own.
    pub(super) async fn call(
        &mut self,
        call: &str,
        parameters: &Parameters<'_>,
    ) -> Result<Row, tokio_postgres::Error> {
        let transaction = start(&mut self.client, true).await?;
        let (overridden, row) =
            join(transaction.batch_execute(&self.overrides), transaction.query_typed_one(call, parameters))
                .await;
        let row = overridden.and(row)?;
        transaction.commit().await?;
        Ok(row)
    }

    /// Begins a transaction and claims a message in it. The overrides share a round trip with the claim.
    ///
    /// With `take_turn`, it first waits for the consumer's other transactions that were begun so, in any process.
    pub(super) async fn begin_claim(
        &mut self,
        inbox: &Inbox,
        claim: &Claim<'_>,
        take_turn: bool,
    ) -> Result<(Transaction<'_>, Claimed), Error> {
        let transaction = start(&mut self.client, self.read_committed).await?;
        let turn = if take_turn {
            let name: String = inbox.consumer().bytes().flat_map(hex_digits).collect();
            format!("select pg_advisory_xact_lock(1886352245, hashtext('{name}'));")
        } else {
            String::new()
        };
        let setup = format!("{};{turn}{GUARD}", self.overrides);
        let (overridden, verdict) =
            join(transaction.batch_execute(&setup), claim.make(inbox, &transaction)).await;
        overridden?;
        Ok((transaction, verdict?))
    }
}

fn hex_digits(byte: u8) -> impl Iterator<Item = char> {
    [byte >> 4, byte & 15].into_iter().filter_map(|digit| char::from_digit(digit.into(), 16))
}

/// Makes the next claim that `declare_claims` prepared. Like the guard, its cursor exists only in the
/// consumer's transaction, so the claim fails if a handler has ended that.
pub(super) async fn claim_next(transaction: &Transaction<'_>) -> Result<Claimed, Error> {
    let messages = transaction.simple_query("fetch postrider_claims").await?;
    let verdict = messages.iter().find_map(|message| match message {
        SimpleQueryMessage::Row(row) => row.get(0),
        _ => None,
    });
    Claimed::parse(verdict.unwrap_or_default())
}

/// The SQLSTATE of a database error, which the handler may have wrapped. Empty if there is none.
pub(super) fn sqlstate<'a>(error: &'a (dyn std::error::Error + 'static)) -> &'a str {
    std::iter::successors(Some(error), |error| error.source())
        .find_map(|error| error.downcast_ref::<DbError>())
        .map_or("", |error| error.code().code())
}

/// Whether PostgreSQL aborted the transaction for a serialization failure or a deadlock.
pub(super) fn is_conflict(error: &(dyn std::error::Error + 'static)) -> bool {
    matches!(sqlstate(error), "40001" | "40P01")
}

/// Commits a transaction that `begin_claim` began, in one round trip.
pub(super) async fn commit(transaction: Transaction<'_>) -> Result<(), (tokio_postgres::Error, State)> {
    let Err(error) = transaction.batch_execute("close postrider_guard; commit").await else {
        // The destructor would send a ROLLBACK. A top-level transaction owns no memory that could leak.
        std::mem::forget(transaction);
        return Ok(());
    };
    let state = match error.code().map(SqlState::code) {
        // The cursor is missing, or the transaction has failed, so the commit was not reached.
        Some("34000" | "25P02") => roll_back(transaction).await,
        Some(code) if !code.starts_with("57P") && !code.starts_with("08") => State::Open,
        _ => State::Lost,
    };
    Err((error, state))
}

/// Rolls back a transaction that `begin_claim` began, and returns the state in which the handler left it.
pub(super) async fn roll_back(transaction: Transaction<'_>) -> State {
    let examined = transaction.batch_execute("rollback to savepoint postrider_guard").await;
    // A failed rollback means that the connection is gone, which also ends the transaction.
    let _ = transaction.rollback().await;
    match examined {
        Ok(()) => State::Open,
        Err(error) if matches!(error.code().map(SqlState::code), Some("25P01" | "3B001")) => State::Ended,
        Err(_) => State::Lost,
    }
}

async fn start(client: &mut Client, read_committed: bool) -> Result<Transaction<'_>, tokio_postgres::Error> {
    let builder = client.build_transaction().read_only(false);
    if read_committed { builder.isolation_level(IsolationLevel::ReadCommitted) } else { builder }
        .start()
        .await
}
