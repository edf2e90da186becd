//! Looks for messages that were deferred under other settings, before the consumer subscribes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio_postgres::types::Type;

use crate::consumer::Settings;
use crate::consumer::deadlines::connections::Connections;
use crate::consumer::errors::{BoxError, describe};
use crate::inbox::{Inbox, Parameters};

/// The calls that precede a subscription.
pub(crate) struct Startup {
    settings: Arc<Settings>,
    inbox: Inbox,
    connections: Arc<Connections>,
    /// Whether the database has been asked for deferred messages that this loop will not retry.
    checked_stranded: AtomicBool,
}

impl Startup {
    pub(crate) fn new(settings: &Arc<Settings>, inbox: &Inbox, connections: &Arc<Connections>) -> Self {
        Self {
            settings: Arc::clone(settings),
            inbox: inbox.clone(),
            connections: Arc::clone(connections),
            checked_stranded: AtomicBool::new(false),
        }
    }

    /// Moves the messages that were deferred under the name of a partition to the name that the partitions share.
    pub(crate) async fn adopt_partitions(&self) -> Result<(), BoxError> {
        let queue = &self.settings.queue;
        let parameters: &Parameters<'_> = &[(&self.inbox.consumer(), Type::TEXT), (queue, Type::TEXT)];
        let row = self.connections.call("select postrider.inbox_adopt_partitions($1, $2)", parameters).await;
        let messages: i64 = row?.try_get("inbox_adopt_partitions")?;
        if messages > 0 {
            tracing::info!(queue, messages, "took over the deferred messages of the partitions");
        }
        Ok(())
    }

    /// Warns once if the consumer has deferred messages that this loop will not retry.
    pub(crate) async fn warn_of_stranded(&self) {
        if self.checked_stranded.load(Ordering::Relaxed) {
            return;
        }
        let queue = &self.settings.queue;
        let parameters: &Parameters<'_> = &[(&self.inbox.consumer(), Type::TEXT), (queue, Type::TEXT)];
        let row = self.connections.call("select postrider.inbox_stranded($1, $2)", parameters).await;
        match row.and_then(|row| row.try_get::<Option<String>>("inbox_stranded")) {
            Ok(Some(warning)) => tracing::warn!("{warning}"),
            Ok(None) => {}
            Err(error) => {
                // The next session asks again.
                tracing::warn!("cannot check for stranded messages: {}", describe(&*error));
                return;
            }
        }
        self.checked_stranded.store(true, Ordering::Relaxed);
    }
}
