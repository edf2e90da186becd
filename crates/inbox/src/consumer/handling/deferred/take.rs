//! Asks the database for the next deferred message that is due.

use std::sync::Arc;

use tokio_postgres::types::Type;

use crate::consumer::Settings;
use crate::consumer::database::driver::Row;
use crate::consumer::errors::BoxError;
use crate::consumer::handling::claim::SUPPORTED_INBOX;
use crate::consumer::watchdog::connections::Connections;
use crate::consumer::watchdog::heartbeats::Heartbeats;
use crate::inbox::{Inbox, Parameters};

/// Takes the deferred messages of one consumer and queue.
pub(crate) struct Taker {
    settings: Arc<Settings>,
    inbox: Inbox,
    connections: Arc<Connections>,
    heartbeats: Arc<Heartbeats>,
    /// What the last call has returned for the next one.
    bookmark: Option<String>,
}

impl Taker {
    pub(crate) fn new(
        settings: &Arc<Settings>,
        inbox: &Inbox,
        connections: &Arc<Connections>,
        heartbeats: &Arc<Heartbeats>,
    ) -> Self {
        Self {
            settings: Arc::clone(settings),
            inbox: inbox.clone(),
            connections: Arc::clone(connections),
            heartbeats: Arc::clone(heartbeats),
            bookmark: None,
        }
    }

    /// Calls `inbox_take`, and sends the heartbeat that the verdict `slow` asks for.
    pub(super) async fn take(&mut self, alone: bool) -> Result<Row, BoxError> {
        let mut loan = self.connections.borrow().await?;
        let parameters: &Parameters<'_> = &[
            (&self.inbox.consumer(), Type::TEXT),
            (&self.settings.queue, Type::TEXT),
            (&alone, Type::BOOL),
            (&self.bookmark, Type::TEXT),
        ];
        let call = format!("select * from postrider.inbox_take($1, $2, $3, $4) {SUPPORTED_INBOX}");
        let row = loan.call(&call, parameters).await?;
        self.bookmark = row.try_get("bookmark")?;
        if row.try_get::<&str>("verdict")? == "slow" {
            self.heartbeats.look_for_frozen(&mut loan).await;
        }
        Ok(row)
    }
}
