//! What the loop needs from a database driver, and from a handler that is written for that driver.
//!
//! The implementations only translate. The statements, deadlines and decisions are the same for all of them.

pub(crate) mod postgres;
#[cfg(feature = "sqlx")]
pub(crate) mod sqlx;
#[cfg(feature = "sqlx-0_9")]
pub(crate) mod sqlx_0_9;

use futures_util::future::BoxFuture;
use tokio_postgres::types::FromSql;
use tracing::Span;

use crate::consumer::errors::BoxError;
use crate::consumer::event::Event;
use crate::consumer::handle_error::HandleError;
use crate::inbox::Parameters;

pub(crate) type Answer<'a, T> = BoxFuture<'a, Result<T, BoxError>>;

/// The application's database connections and its handler.
pub(crate) trait Driver: Send + Sync {
    /// Opens or borrows a connection.
    fn database(&self) -> Answer<'_, Box<dyn RawConnection>>;

    /// Opens a connection without waiting for a place in the application's pool. It never joins that pool.
    fn database_outside_pool(&self) -> Answer<'_, Box<dyn RawConnection>> {
        self.database()
    }

    /// The application's pool, if the connections come from one.
    fn pool(&self) -> Option<&dyn Pool>;

    fn span(&self, event: &Event) -> Span;
}

/// A pool that belongs to the application.
pub(crate) trait Pool {
    /// Closes its idle connections without waiting for the server.
    fn discard_idle(&self);
}

/// A driver's connection. Dropping it closes the socket without waiting for the server.
pub(crate) trait RawConnection: Send {
    /// Begins a read-write transaction. The statements in `setup` run before its first query, and cost no round trip.
    fn begin(&mut self, read_committed: bool, setup: String) -> Answer<'_, Box<dyn RawTransaction + '_>>;

    /// Whether the connection is known to be unusable.
    fn is_broken(&self) -> bool;

    /// Returns the connection to the application's pool, or closes it if there is none.
    fn release(self: Box<Self>) -> BoxFuture<'static, ()>;
}

/// A driver's transaction.
pub(crate) trait RawTransaction: Send {
    /// Runs one statement and returns its first row.
    fn query<'a>(&'a mut self, statement: &'a str, parameters: &'a Parameters<'a>)
    -> Answer<'a, Option<Row>>;

    /// Runs statements in the simple protocol.
    fn execute<'a>(&'a mut self, statements: &'a str) -> Answer<'a, ()>;

    /// Runs the statement `check`, and ends the transaction unless that fails. After success, call [`Self::dismiss`].
    fn end<'a>(&'a mut self, check: Option<&'a str>, ending: Ending) -> Answer<'a, ()>;

    /// Whether the driver has decided on a rollback of its own, which may not have reached the server yet.
    fn is_given_up(&self) -> bool {
        false
    }

    /// Disposes of a transaction that has ended.
    fn dismiss(self: Box<Self>);

    fn handle<'a>(&'a mut self, event: &'a Event) -> BoxFuture<'a, Result<(), HandleError>>;
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Ending {
    Commit,
    Rollback,
}

impl Ending {
    fn statement(self) -> &'static str {
        match self {
            Self::Commit => "commit",
            Self::Rollback => "rollback",
        }
    }
}

/// A row from any driver.
pub(crate) enum Row {
    Postgres(tokio_postgres::Row),
    #[cfg(feature = "sqlx")]
    Sqlx(::sqlx::postgres::PgRow),
    #[cfg(feature = "sqlx-0_9")]
    Sqlx0_9(::sqlx_0_9::postgres::PgRow),
}

impl Row {
    pub(crate) fn try_get<'a, T: FromSql<'a>>(&'a self, column: &str) -> Result<T, BoxError> {
        match self {
            Self::Postgres(row) => Ok(row.try_get(column)?),
            #[cfg(feature = "sqlx")]
            Self::Sqlx(row) => sqlx::adapter::decode(row, column),
            #[cfg(feature = "sqlx-0_9")]
            Self::Sqlx0_9(row) => sqlx_0_9::adapter::decode(row, column),
        }
    }
}
