//! Borrows connections from the application's pool. This file is compiled once for each version of sqlx.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio_postgres::types::{FromSql, Type};
use tracing::Span;

use super::version::query::{fetch_optional, known_error};
use super::version::sqlx::pool::PoolConnection;
use super::version::sqlx::postgres::{PgRow, PgTransactionManager};
use super::version::sqlx::{
    self, Connection as _, Executor as _, PgConnection, PgPool, Postgres, Row as _, ValueRef as _,
};
use super::version::trusted;
use super::{HandleSqlx, TransactionManager as _, to_row};
use crate::consumer::database::driver::{Answer, Driver, Ending, Pool, RawConnection, RawTransaction, Row};
use crate::consumer::errors::{BoxError, Summary, Unanswered};
use crate::consumer::event::Event;
use crate::consumer::handle_error::HandleError;
use crate::inbox::Parameters;

pub(crate) struct SqlxDriver<H> {
    pub(crate) pool: PgPool,
    pub(crate) handler: Arc<H>,
}

impl<H: HandleSqlx> Driver for SqlxDriver<H> {
    fn database(&self) -> Answer<'_, Box<dyn RawConnection>> {
        Box::pin(async move {
            // The pool pings an idle connection before it lends it, and closes it if that wait is cancelled.
            let pooled = match self.pool.acquire().await {
                Err(sqlx::Error::PoolTimedOut) => {
                    return Err(Unanswered(self.pool.options().get_acquire_timeout()).into());
                }
                acquired => acquired?,
            };
            let connection =
                Connection { pooled: Some(pooled), unpooled: None, handler: Arc::clone(&self.handler) };
            Ok(Box::new(connection) as Box<dyn RawConnection>)
        })
    }

    fn database_outside_pool(&self) -> Answer<'_, Box<dyn RawConnection>> {
        Box::pin(async move {
            let unpooled = Some(PgConnection::connect_with(&self.pool.connect_options()).await?);
            let connection = Connection { pooled: None, unpooled, handler: Arc::clone(&self.handler) };
            Ok(Box::new(connection) as Box<dyn RawConnection>)
        })
    }

    fn pool(&self) -> Option<&dyn Pool> {
        Some(&self.pool)
    }

    fn span(&self, event: &Event) -> Span {
        self.handler.span(event)
    }
}

impl Pool for PgPool {
    fn discard_idle(&self) {
        for connection in (0..self.num_idle()).map_while(|_| self.try_acquire()) {
            drop(connection.detach());
        }
    }
}

struct Connection<H> {
    pooled: Option<PoolConnection<Postgres>>,
    /// Takes the place of `pooled` in a connection that was opened outside the pool.
    unpooled: Option<PgConnection>,
    handler: Arc<H>,
}

impl<H: HandleSqlx> RawConnection for Connection<H> {
    fn begin(&mut self, read_committed: bool, setup: String) -> Answer<'_, Box<dyn RawTransaction + '_>> {
        Box::pin(async move {
            let isolation = if read_committed { ", isolation level read committed" } else { "" };
            let connection =
                self.pooled.as_deref_mut().or(self.unpooled.as_mut()).ok_or(sqlx::Error::PoolClosed)?;
            let inner =
                connection.begin_with(trusted(format!("begin read write{isolation}; {setup}"))).await?;
            Ok(Box::new(Transaction { inner, handler: &*self.handler }) as Box<dyn RawTransaction>)
        })
    }

    /// If a handler has leaked a nested transaction, sqlx would turn the next BEGIN into a savepoint.
    fn is_broken(&self) -> bool {
        self.pooled.as_ref().is_none_or(|pooled| pooled.is_in_transaction())
    }

    fn release(mut self: Box<Self>) -> BoxFuture<'static, ()> {
        // The destructor of a pooled connection does the same in a task that cannot be cancelled. That task pings the
        // server, so a silent connection would keep its place in the pool for good.
        Box::pin(async move {
            if let Some(mut pooled) = self.pooled.take() {
                pooled.return_to_pool().await;
            }
        })
    }
}

impl<H> Drop for Connection<H> {
    fn drop(&mut self) {
        drop(self.pooled.take().map(PoolConnection::detach));
    }
}

struct Transaction<'a, H> {
    inner: sqlx::Transaction<'a, Postgres>,
    handler: &'a H,
}

impl<H> Transaction<'_, H> {
    /// The number of transactions that sqlx believes to be open, including the nested ones.
    fn depth(&self) -> usize {
        PgTransactionManager::get_transaction_depth(&self.inner)
    }

    /// Waits for the statements that the handler has cancelled. sqlx would report their errors for our next statement.
    async fn skip_pending_answers(&mut self) -> Result<(), sqlx::Error> {
        loop {
            match self.inner.flush().await {
                Err(sqlx::Error::Database(_)) => {}
                result => return result,
            }
        }
    }
}

impl<H: HandleSqlx> RawTransaction for Transaction<'_, H> {
    fn query<'a>(
        &'a mut self,
        statement: &'a str,
        parameters: &'a Parameters<'a>,
    ) -> Answer<'a, Option<Row>> {
        Box::pin(async move {
            let row = fetch_optional(&mut self.inner, statement, parameters).await;
            Ok(row.map_err(|error| Summary::of_call(&error, known_error(&error)))?.map(to_row))
        })
    }

    fn execute<'a>(&'a mut self, statements: &'a str) -> Answer<'a, ()> {
        Box::pin(async move {
            self.skip_pending_answers().await?;
            Ok(self.inner.execute(trusted(statements)).await.map(drop)?)
        })
    }

    /// The check needs its own round trip, because sqlx must end the transaction itself to know that it has ended.
    /// It still proves the commit: the connection is borrowed exclusively, so no statement can come between the two.
    fn end<'a>(&'a mut self, check: Option<&'a str>, ending: Ending) -> Answer<'a, ()> {
        Box::pin(async move {
            self.skip_pending_answers().await?;
            if let Some(check) = check {
                self.inner.execute(trusted(check)).await?;
            }
            match (self.depth(), ending) {
                (1, Ending::Commit) => PgTransactionManager::commit(&mut self.inner).await?,
                (1, Ending::Rollback) => PgTransactionManager::rollback(&mut self.inner).await?,
                // sqlx would end only the nested transaction that the handler has leaked.
                _ => self.inner.execute(ending.statement()).await.map(drop)?,
            }
            Ok(())
        })
    }

    /// If a nested `begin` fails or is cancelled, sqlx rolls back the transaction around it.
    fn is_given_up(&self) -> bool {
        self.depth() == 0
    }

    fn dismiss(self: Box<Self>) {}

    fn handle<'a>(&'a mut self, event: &'a Event) -> BoxFuture<'a, Result<(), HandleError>> {
        Box::pin(self.handler.handle(event, &mut self.inner))
    }
}

/// Decodes a value in the binary format, as tokio-postgres would.
pub(crate) fn decode<'a, T: FromSql<'a>>(row: &'a PgRow, column: &str) -> Result<T, BoxError> {
    let value = row.try_get_raw(column)?;
    let kind = value.type_info().oid().and_then(|oid| Type::from_oid(oid.0)).filter(T::accepts);
    let kind = kind.ok_or_else(|| format!("the column {column} has an unexpected type"))?;
    T::from_sql_nullable(&kind, if value.is_null() { None } else { Some(value.as_bytes()?) })
}
