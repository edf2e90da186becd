//! Starts the consumer's transactions, overriding the defaults of the role, the database and the URL.
//!
//! Nothing is set for the session. Behind a transaction pooler, a session setting would be missing from the next
//! transaction and would leak to other clients.

use futures_util::future::join;
use tokio_postgres::{Client, IsolationLevel, Transaction};

use super::connect::Database;
use crate::error::Error;
use crate::inbox::{Inbox, Message, Verdict};

/// Builds the statements that disable the timeouts in effect. A claim must be able to wait for a concurrent copy,
/// and `handle_limit` already bounds the handler.
const DISABLE_TIMEOUTS: &str = "
    select coalesce(string_agg(format('set local %s = 0;', name), ''), '')
    from unnest(array['statement_timeout', 'lock_timeout', 'idle_in_transaction_session_timeout',
                      'transaction_timeout']) as name
    where current_setting(name, true) <> '0'";

/// An abandoned statement holds its claim until it ends, so the server should notice a disconnect.
const DETECT_DISCONNECT: &str = "set local client_connection_check_interval = '1s'";

impl Database {
    /// Determines which settings this connection's transactions must override.
    pub(super) async fn detect_overrides(&mut self) -> Result<(), Error> {
        self.overrides = self.client.query_typed_one(DISABLE_TIMEOUTS, &[]).await?.try_get(0)?;
        let transaction = self.client.transaction().await?;
        // Not every platform supports this setting.
        match transaction.batch_execute(DETECT_DISCONNECT).await {
            Ok(()) => self.overrides.push_str(DETECT_DISCONNECT),
            Err(error) => tracing::debug!("failed to set client_connection_check_interval: {error}"),
        }
        Ok(transaction.rollback().await?)
    }

    pub(super) async fn begin(&mut self) -> Result<Transaction<'_>, Error> {
        let transaction = start(&mut self.client).await?;
        transaction.batch_execute(&self.overrides).await?;
        Ok(transaction)
    }

    /// Begins a transaction and claims a message in it. The overrides share a round trip with the claim.
    pub(super) async fn begin_claim(
        &mut self,
        inbox: &Inbox,
        message: Message<'_>,
    ) -> Result<(Transaction<'_>, Verdict), Error> {
        let transaction = start(&mut self.client).await?;
        let (overridden, verdict) =
            join(transaction.batch_execute(&self.overrides), inbox.claim(&transaction, message)).await;
        overridden?;
        Ok((transaction, verdict?))
    }
}

/// Does what [`commit`](crate::commit) does in one round trip. The transaction must not be a nested one.
pub(super) async fn commit(transaction: Transaction<'_>) -> Result<(), tokio_postgres::Error> {
    transaction.batch_execute("savepoint postrider_commit; commit").await?;
    // The destructor would send a ROLLBACK. A top-level transaction owns no memory that could leak.
    std::mem::forget(transaction);
    Ok(())
}

async fn start(client: &mut Client) -> Result<Transaction<'_>, tokio_postgres::Error> {
    client.build_transaction().isolation_level(IsolationLevel::ReadCommitted).read_only(false).start().await
}
