//! Writes events in the application's transaction. The relay publishes them after the commit.
//!
//! These functions take a transaction of tokio-postgres. The modules `sqlx` and `sqlx_0_9` have the same four. The
//! login must be a member of `postrider_writer`.
//!
//! ```
//! use postrider_inbox::outbox::{self, NewEvent};
//! use serde_json::json;
//!
//! async fn place_order(client: &mut tokio_postgres::Client, id: i64) -> anyhow::Result<()> {
//!     let transaction = client.transaction().await?;
//!     transaction.execute("insert into orders (id) values ($1)", &[&id]).await?;
//!     outbox::emit(&transaction, NewEvent::new("order", id, "placed", json!({"total": 1250}))).await?;
//!     Ok(transaction.commit().await?)
//! }
//! ```

mod call;
mod error;
mod event;
mod headers;

use std::fmt::Display;
use std::time::SystemTime;

use tokio_postgres::Transaction;

use crate::routing::on_primary;
pub(crate) use call::Call;
pub use error::OutboxError;
pub use event::NewEvent;

/// Writes an event and returns its id.
pub async fn emit(transaction: &Transaction<'_>, event: NewEvent) -> Result<String, OutboxError> {
    run(transaction, Call::emit(event)?).await
}

/// Sets a timer, replacing its pending event, and returns the id of the new event.
///
/// `name` identifies the timer within its aggregate, and defaults to the event's type. `due_at` takes precedence over
/// [`NewEvent::due_at`].
pub async fn schedule(
    transaction: &Transaction<'_>,
    event: NewEvent,
    due_at: impl Into<SystemTime>,
    name: Option<&str>,
) -> Result<String, OutboxError> {
    run(transaction, Call::schedule(event, due_at.into(), name)?).await
}

/// Cancels a scheduled event. An unknown or delivered event is ignored.
pub async fn cancel(transaction: &Transaction<'_>, id: &str) -> Result<(), OutboxError> {
    run(transaction, Call::cancel(id)).await.map(drop)
}

/// Cancels the pending event of a timer, if there is one.
pub async fn cancel_timer(
    transaction: &Transaction<'_>,
    aggregate_type: &str,
    aggregate_id: &str,
    name: &str,
) -> Result<(), OutboxError> {
    cancel_timer_of(transaction, aggregate_type, aggregate_id, name).await
}

/// Like [`cancel_timer`], for any aggregate id that [`NewEvent::new`] accepts, such as a number.
pub async fn cancel_timer_of(
    transaction: &Transaction<'_>,
    aggregate_type: &str,
    aggregate_id: impl Display,
    name: &str,
) -> Result<(), OutboxError> {
    run(transaction, Call::cancel_timer(aggregate_type, aggregate_id, name)).await.map(drop)
}

async fn run(transaction: &Transaction<'_>, call: Call) -> Result<String, OutboxError> {
    Ok(transaction.query_typed_one(&on_primary(&call.statement()), &call.parameters()).await?.try_get(0)?)
}
