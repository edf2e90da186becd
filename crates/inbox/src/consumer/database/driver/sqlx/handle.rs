//! The handler trait for sqlx. This file is compiled once for each version of sqlx.

use std::sync::Arc;

use tracing::Span;

use super::version::sqlx::{Postgres, Transaction};
use crate::consumer::event::Event;
use crate::consumer::handle::default_span;
use crate::consumer::handle_error::HandleError;

/// Like [`Handle`](crate::consumer::Handle), for a consumer that borrows its connections from an sqlx pool.
pub trait HandleSqlx: Send + Sync + 'static {
    /// Handles one message in a transaction from the application's pool, under the rules of
    /// [`Handle::handle`](crate::consumer::Handle::handle). Statements that use the pool itself are not part of the
    /// transaction.
    ///
    /// If `transaction.begin()` fails or is cancelled, as by a timeout, sqlx rolls back the whole transaction. Return
    /// at that point, and the message is retried. Later statements would run outside the transaction, which makes the
    /// message poison.
    fn handle(
        &self,
        event: &Event,
        transaction: &mut Transaction<'_, Postgres>,
    ) -> impl Future<Output = Result<(), HandleError>> + Send;

    /// See [`Handle::span`](crate::consumer::Handle::span).
    fn span(&self, event: &Event) -> Span {
        default_span(event)
    }
}

impl<H: HandleSqlx> HandleSqlx for Arc<H> {
    fn handle(
        &self,
        event: &Event,
        transaction: &mut Transaction<'_, Postgres>,
    ) -> impl Future<Output = Result<(), HandleError>> + Send {
        H::handle(self, event, transaction)
    }

    fn span(&self, event: &Event) -> Span {
        H::span(self, event)
    }
}
