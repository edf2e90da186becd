//! Connects to the broker, and prepares a subscription to the consumer's queue or to its partitions.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use lapin::Connection;
use postrider_amqp::with_server_version;
use tokio::time::timeout;

use super::partitions::Partitions;
use super::subscription::Subscription;
use crate::consumer::errors::{BoxError, describe};
use crate::consumer::telemetry::status::{NotReady, Problem};
use crate::consumer::{REQUEST_TIMEOUT, Settings};

pub(crate) type ConnectBroker =
    Box<dyn Fn() -> BoxFuture<'static, Result<Connection, BoxError>> + Send + Sync>;

/// The source of a consumer's deliveries.
pub(crate) struct Queue {
    settings: Arc<Settings>,
    connect_broker: ConnectBroker,
    partitions: Option<Partitions>,
}

impl Queue {
    pub(crate) fn new(
        settings: &Arc<Settings>,
        connect_broker: ConnectBroker,
        partitions: Option<Partitions>,
    ) -> Self {
        Self { settings: Arc::clone(settings), connect_broker, partitions }
    }

    pub(crate) fn has_partitions(&self) -> bool {
        self.partitions.is_some()
    }

    pub(crate) async fn connect(&self) -> Result<Arc<Connection>, Problem> {
        let (connection, version) = with_server_version(broker_step((self.connect_broker)())).await;
        let connection = Arc::new(connection?);
        if let Some(partitions) = &self.partitions {
            partitions.warn_if_unbalanced(&self.settings.queue, version.as_deref());
        }
        Ok(connection)
    }

    /// Returns a subscription that has not started yet.
    pub(crate) async fn prepare(&self, connection: &Connection) -> Result<Subscription, Problem> {
        broker_step(Subscription::prepare(connection, &self.settings, self.partitions.as_ref())).await
    }
}

/// Runs a request to the broker while a session opens, with a timeout, and formats its error for the log.
pub(crate) async fn broker_step<T>(step: impl Future<Output = Result<T, BoxError>>) -> Result<T, Problem> {
    let error = match timeout(REQUEST_TIMEOUT, step).await {
        Ok(Ok(opened)) => return Ok(opened),
        Ok(Err(error)) => describe(&*error),
        Err(_) => format!("no answer within {REQUEST_TIMEOUT:?}"),
    };
    Err(open_problem(NotReady::Broker, &error))
}

pub(crate) fn open_problem(reason: NotReady, error: &str) -> Problem {
    Problem::new(reason, format!("open the session: {error}"))
}
