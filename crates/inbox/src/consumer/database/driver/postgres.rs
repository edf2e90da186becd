//! The driver for tokio-postgres, whose connections belong to the consumer.

use std::sync::Arc;

use futures_util::future::{BoxFuture, OptionFuture, join};
use tokio_postgres::IsolationLevel;
use tracing::Span;

use super::{Answer, Driver, Ending, Pool, RawConnection, RawTransaction, Row};
use crate::consumer::database::connect::{Connect, Database};
use crate::consumer::errors::Summary;
use crate::consumer::event::Event;
use crate::consumer::handle::Handle;
use crate::consumer::handle_error::HandleError;
use crate::error::known_error;
use crate::inbox::Parameters;

pub(crate) struct PostgresDriver<C, H> {
    pub(crate) connect: Arc<C>,
    pub(crate) handler: Arc<H>,
}

impl<C: Connect, H: Handle> Driver for PostgresDriver<C, H> {
    fn database(&self) -> Answer<'_, Box<dyn RawConnection>> {
        Box::pin(async move {
            let database = self.connect.database().await?;
            Ok(Box::new(Connection { database, handler: Arc::clone(&self.handler) })
                as Box<dyn RawConnection>)
        })
    }

    fn pool(&self) -> Option<&dyn Pool> {
        None
    }

    fn span(&self, event: &Event) -> Span {
        self.handler.span(event)
    }
}

struct Connection<H> {
    database: Database,
    handler: Arc<H>,
}

impl<H: Handle> RawConnection for Connection<H> {
    fn begin(&mut self, read_committed: bool, setup: String) -> Answer<'_, Box<dyn RawTransaction + '_>> {
        Box::pin(async move {
            let mut builder = self.database.client.build_transaction().read_only(false);
            if read_committed {
                builder = builder.isolation_level(IsolationLevel::ReadCommitted);
            }
            let transaction =
                Transaction { inner: builder.start().await?, setup: Some(setup), handler: &*self.handler };
            Ok(Box::new(transaction) as Box<dyn RawTransaction>)
        })
    }

    fn is_broken(&self) -> bool {
        self.database.client.is_closed()
    }

    fn release(self: Box<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move { drop(self) })
    }
}

struct Transaction<'a, H> {
    inner: tokio_postgres::Transaction<'a>,
    /// The statements that are pipelined with the first query.
    setup: Option<String>,
    handler: &'a H,
}

impl<H: Handle> RawTransaction for Transaction<'_, H> {
    fn query<'a>(
        &'a mut self,
        statement: &'a str,
        parameters: &'a Parameters<'a>,
    ) -> Answer<'a, Option<Row>> {
        Box::pin(async move {
            let setup = self.setup.take();
            let setup = OptionFuture::from(setup.as_deref().map(|setup| self.inner.batch_execute(setup)));
            let (prepared, rows) = join(setup, self.inner.query_typed(statement, parameters)).await;
            let rows = prepared
                .transpose()
                .and(rows)
                .map_err(|error| Summary::of_call(&error, known_error(&error)))?;
            Ok(rows.into_iter().next().map(Row::Postgres))
        })
    }

    fn execute<'a>(&'a mut self, statements: &'a str) -> Answer<'a, ()> {
        Box::pin(async move { Ok(self.inner.batch_execute(statements).await?) })
    }

    fn end<'a>(&'a mut self, check: Option<&'a str>, ending: Ending) -> Answer<'a, ()> {
        let statements: Vec<_> = check.into_iter().chain([ending.statement()]).collect();
        Box::pin(async move { Ok(self.inner.batch_execute(&statements.join("; ")).await?) })
    }

    fn dismiss(self: Box<Self>) {
        // The destructor would send a ROLLBACK. A top-level transaction owns no memory that could leak.
        std::mem::forget(self.inner);
    }

    fn handle<'a>(&'a mut self, event: &'a Event) -> BoxFuture<'a, Result<(), HandleError>> {
        Box::pin(self.handler.handle(event, &self.inner))
    }
}
