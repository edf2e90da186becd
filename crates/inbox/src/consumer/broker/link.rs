//! The broker connection of one session, with its events and its subscription.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::BoxStream;
use futures_util::{FutureExt as _, StreamExt as _};
use lapin::Connection;
use lapin::types::ShortString;
use tokio::time::timeout;

use super::handover::LEFT;
use super::queue::{Queue, broker_step};
use super::subscription::Subscription;
use crate::consumer::errors::BoxError;
use crate::consumer::telemetry::status::{NotReady, Problem};

/// Dropping this closes the connection.
pub(crate) struct Link {
    connection: Arc<Connection>,
    /// Pass each item to [`check_event`].
    pub(crate) events: BoxStream<'static, lapin::Event>,
    pub(crate) subscription: Subscription,
}

impl Link {
    /// Prepares the subscription. With `if_unattended`, this fails unless the queue has no consumer.
    pub(crate) async fn open(
        connection: &Arc<Connection>,
        queue: &Queue,
        if_unattended: bool,
    ) -> Result<Self, Problem> {
        let events = connection.events_listener().boxed();
        let subscription = queue.prepare(connection).await?;
        if if_unattended && subscription.count_consumers(connection).await != Some(0) {
            return Err(Problem::new(NotReady::Database, LEFT));
        }
        Ok(Self { connection: Arc::clone(connection), events, subscription })
    }

    pub(crate) async fn subscribe(&mut self) -> Result<(), Problem> {
        broker_step(self.subscription.start(&self.connection)).await
    }

    /// Returns how many loops are subscribed, or `None` if the broker does not tell.
    pub(crate) fn count_consumers(&self) -> impl Future<Output = Option<u32>> + use<'_> {
        self.subscription.count_consumers(&self.connection)
    }

    /// Tests whether [`Self::count_consumers`] includes standbys. Call it only while the loop holds no message.
    pub(crate) fn counts_all_consumers(&self) -> impl Future<Output = bool> + use<'_> {
        self.subscription.counts_all_consumers(&self.connection)
    }

    /// Acknowledges what is settled and closes the connection. This needs a timeout, because the broker may be silent.
    pub(crate) async fn close(&mut self, limit: Duration) {
        // The results do not matter, because the connection is dropped next and the broker redelivers.
        let _ = timeout(limit, async {
            let _ = self.subscription.flush().await;
            self.connection.close(200, ShortString::default()).await
        })
        .await;
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        // The first poll starts to close the connection. The subscription must not be dropped before that.
        drop(self.connection.close(200, ShortString::default()).now_or_never());
    }
}

/// Returns an error if a lapin event means that the connection is lost.
pub(crate) fn check_event(event: Option<lapin::Event>) -> Result<(), BoxError> {
    match event {
        // The broker can close the channel of a probe, whose caller gets that error.
        Some(lapin::Event::Error(error)) if error.is_amqp_soft_error() => Ok(()),
        Some(lapin::Event::Error(error)) => Err(error.into()),
        Some(_) => Ok(()),
        None => Err("the connection was closed".into()),
    }
}
