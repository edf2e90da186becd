//! Writing events, handling messages, claiming and committing with sqlx 0.9.
//!
//! The functions take the same arguments as those of [`outbox`](crate::outbox). A loop needs a `HandleSqlx` from this
//! module, and `Consumer::with_pool_0_9`. A loop of your own calls [`Inbox::claim_sqlx_0_9`] and [`commit`].

#![cfg_attr(
    feature = "sqlx",
    expect(clippy::duplicate_mod, reason = "the versions of sqlx share their source")
)]

#[path = "sqlx/calls.rs"]
mod calls;
#[path = "sqlx/query.rs"]
pub(crate) mod query;

pub(crate) use ::sqlx_0_9 as sqlx;
pub(crate) use ::sqlx_0_9::AssertSqlSafe as trusted;
use ::sqlx_0_9::{PgConnection, Postgres, Transaction};
pub use calls::{cancel, cancel_timer, cancel_timer_of, commit, emit, schedule};

#[cfg(feature = "consumer")]
pub use crate::consumer::database::driver::sqlx_0_9::HandleSqlx;
use crate::inbox::{Failed, Inbox, Message, Verdict};

/// Why an inbox call failed. The message completes "failed to …".
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The inbox has refused the call, or is missing.
    #[error(transparent)]
    Inbox(#[from] crate::error::Error),
    /// Any other error, such as a lost connection or a timeout.
    #[error("ask the inbox: {0}")]
    Sqlx(#[source] sqlx::Error),
}

impl Inbox {
    /// Like [`Inbox::claim`], in a transaction of sqlx 0.9. Preparing the statement takes an extra round trip. It
    /// stays prepared if the connection has other prepared statements.
    pub async fn claim_sqlx_0_9(
        &self,
        transaction: &mut Transaction<'_, Postgres>,
        message: Message<'_>,
    ) -> Result<Verdict, Error> {
        Ok(Verdict::parse(&calls::claim(self, transaction, message).await?)?)
    }

    /// Like [`Inbox::record_failure`], with sqlx 0.9. Call it after the rollback, outside any transaction.
    pub async fn record_failure_sqlx_0_9(
        &self,
        connection: &mut PgConnection,
        message: Message<'_>,
        error: &str,
    ) -> Result<Option<Failed>, Error> {
        Ok(calls::record_failure(self, connection, message, error).await?)
    }
}

impl From<sqlx::Error> for Error {
    fn from(error: sqlx::Error) -> Self {
        query::known_error(&error).map_or(Self::Sqlx(error), Self::Inbox)
    }
}
