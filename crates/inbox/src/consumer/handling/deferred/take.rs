//! Asks the database for the next deferred message that is due.

use std::sync::Arc;

use tokio_postgres::types::Type;

use crate::consumer::Settings;
use crate::consumer::database::driver::Row;
use crate::consumer::deadlines::connections::Connections;
use crate::consumer::errors::BoxError;
use crate::inbox::{Inbox, Parameters};

/// Refuses an inbox that lacks the function for claims, where each retry would only use up an attempt. The server resolves
/// the name when it parses the statement.
const SUPPORTED_INBOX: &str = "where 'postrider.inbox_claim_guarded'::regproc is not null";

/// Takes the deferred messages of one consumer and queue.
pub(crate) struct Taker {
    settings: Arc<Settings>,
    inbox: Inbox,
    connections: Arc<Connections>,
    /// What the last call has returned for the next one.
    bookmark: Option<String>,
}

impl Taker {
    pub(crate) fn new(settings: &Arc<Settings>, inbox: &Inbox, connections: &Arc<Connections>) -> Self {
        Self {
            settings: Arc::clone(settings),
            inbox: inbox.clone(),
            connections: Arc::clone(connections),
            bookmark: None,
        }
    }

    /// Calls `inbox_take`.
    pub(super) async fn take(&mut self, alone: bool) -> Result<Row, BoxError> {
        let parameters: &Parameters<'_> = &[
            (&self.inbox.consumer(), Type::TEXT),
            (&self.settings.queue, Type::TEXT),
            (&alone, Type::BOOL),
            (&self.bookmark, Type::TEXT),
        ];
        let call = format!("select * from postrider.inbox_take($1, $2, $3, $4) {SUPPORTED_INBOX}");
        let row = self.connections.call(&call, parameters).await?;
        self.bookmark = row.try_get("bookmark")?;
        Ok(row)
    }
}
