//! The handler trait that applications implement.

use std::sync::Arc;

use lapin::types::ShortString;
use tokio_postgres::Transaction;
use tracing::Span;
use tracing::field::Empty;

use super::event::Event;
use super::handle_error::HandleError;

/// The application's message handler.
pub trait Handle: Send + Sync + 'static {
    /// Handles one message in `transaction`, which is committed on `Ok` and rolled back otherwise.
    ///
    /// The handler must not commit or roll back itself, or the message is treated as poison. A statement
    /// that fails outside a savepoint fails the attempt, whatever the handler returns. Effects outside the transaction may be repeated. The connection
    /// is reused, so session state (`set` without `local`, temporary tables, session advisory locks) carries
    /// over to later messages.
    ///
    /// At [`handle_limit`](super::Settings::handle_limit), the future is dropped. That is possible only while it awaits, so
    /// run blocking code with `tokio::task::spawn_blocking`. A handler that blocks its thread occupies its worker until it
    /// returns, and then fails.
    ///
    /// The transaction has the session's default isolation level. A serialization failure or a deadlock is retried
    /// without costing an attempt, if the returned error has the database's error among its sources.
    fn handle(
        &self,
        event: &Event,
        transaction: &Transaction<'_>,
    ) -> impl Future<Output = Result<(), HandleError>> + Send;

    /// Creates the span in which [`handle`](Self::handle) runs. The default has the fields `message_id` and
    /// `traceparent`, and those of OpenTelemetry's conventions for messaging.
    ///
    /// The consumer records these fields if the span declares them: `otel.name`, `messaging.destination.name`,
    /// `messaging.consumer.group.name`, and after a failure `error.type` and `otel.status_code`.
    ///
    /// To continue the sender's trace with `tracing-opentelemetry`, create a span, extract a context from
    /// [`Event::traceparent`] with `TraceContextPropagator`, and pass that to the span's `set_parent`.
    fn span(&self, event: &Event) -> Span {
        default_span(event)
    }
}

impl<H: Handle> Handle for Arc<H> {
    fn handle(
        &self,
        event: &Event,
        transaction: &Transaction<'_>,
    ) -> impl Future<Output = Result<(), HandleError>> + Send {
        H::handle(self, event, transaction)
    }

    fn span(&self, event: &Event) -> Span {
        H::span(self, event)
    }
}

pub(super) fn default_span(event: &Event) -> Span {
    tracing::info_span!(
        "process",
        message_id = event.message_id,
        traceparent = event.traceparent(),
        otel.name = Empty,
        otel.kind = "consumer",
        otel.status_code = Empty,
        messaging.system = "rabbitmq",
        "messaging.operation.type" = "process",
        messaging.operation.name = "process",
        messaging.destination.name = Empty,
        messaging.consumer.group.name = Empty,
        messaging.message.id = event.message_id,
        messaging.message.conversation_id =
            event.properties.correlation_id().as_ref().map(ShortString::as_str),
        messaging.message.body.size = i64::try_from(event.body.len()).ok(),
        messaging.rabbitmq.destination.routing_key = event.routing_key,
        "error.type" = Empty,
    )
}
