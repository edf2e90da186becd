//! Compares or replaces the message of a stored event, for the commands that rebuild messages. It changes only the columns
//! that `postrider_operator` may update.

use std::collections::BTreeMap;

use postrider_relay::Position;
use postrider_relay::quarantine::StoredMessage;
use tokio_postgres::types::Type;

use super::{BATCH_TIMEOUT, headers, more_messages};
use crate::connect::admin::Admin;
use crate::connect::client::Parameter;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::sql::position;

const STORE: &str = "store the rebuilt message";

const MAY_UPDATE_KEY: &str = "select from pg_attribute
    where attrelid = 'postrider.quarantine'::regclass and attname = 'row_key' and has_column_privilege(attrelid, attnum, 'update')";

/// The message that the current configuration gives a stored event.
#[derive(Clone, Debug)]
pub struct RebuiltMessage {
    /// The event's position.
    pub position: Position,
    /// The message that the current configuration builds.
    pub message: StoredMessage,
    /// Whether only the exchange and the routing key are known.
    pub is_route_only: bool,
    /// The key and the hash of the outbox row from which it was built, if the relay marks rows.
    pub row_key: Option<Box<str>>,
}

impl RebuiltMessage {
    /// Stores the message in its row. Returns false if the event is no longer quarantined or scheduled, or if the database
    /// cannot represent the message.
    pub async fn store(&self, admin: &Admin, slot: &str) -> Result<bool, Error> {
        let statement = if self.is_route_only {
            include_str!("rewrite/route.sql")
        } else {
            include_str!("rewrite/message.sql")
        };
        let is_stored = self.finds_row(admin, slot, STORE, statement).await?;
        // Without the privilege, the event keeps its old hash, and the relay reports a corrected row as left out.
        if let Some(row_key) = self.row_key.as_deref().filter(|_| is_stored)
            && admin.exists(STORE, Operation::Operate, MAY_UPDATE_KEY, &[]).await?
        {
            let Position { commit_lsn, index } = self.position;
            let parameters = [slot, &commit_lsn.to_string(), &index.to_string(), row_key];
            admin.query(STORE, Operation::Operate, include_str!("rewrite/row_key.sql"), &parameters).await?;
        }
        Ok(is_stored)
    }

    /// Whether the row has another message. If only the route is known, only the exchange is compared, because outbox rows
    /// often set their own routing keys.
    pub async fn differs(&self, admin: &Admin, slot: &str) -> Result<bool, Error> {
        self.finds_row(admin, slot, "compare a stored message", include_str!("rewrite/differs.sql")).await
    }

    async fn finds_row(&self, admin: &Admin, slot: &str, what: &str, statement: &str) -> Result<bool, Error> {
        let (message, (lsn, index)) = (&self.message, position::of(self.position));
        let timestamp_s = message.timestamp_s.map(|seconds| i64::try_from(seconds).unwrap_or(i64::MAX));
        let parameters: [Parameter<'_>; 14] = [
            (&slot, Type::TEXT),
            (&lsn, Type::PG_LSN),
            (&index, Type::INT8),
            (&message.exchange.as_deref(), Type::TEXT),
            (&message.routing_key.as_deref(), Type::TEXT),
            (&message.message_id.as_deref(), Type::TEXT),
            (&message.event_type.as_deref(), Type::TEXT),
            (&message.correlation_id.as_deref(), Type::TEXT),
            (&message.content_type.as_deref(), Type::TEXT),
            (&timestamp_s, Type::INT8),
            (&headers::write(&message.headers, &message.bad_headers, &BTreeMap::new()), Type::TEXT),
            (&more_messages::write(&message.further), Type::TEXT),
            (&message.body.as_deref(), Type::BYTEA),
            (&self.is_route_only, Type::BOOL),
        ];
        match admin.query_within(what, Operation::Operate, BATCH_TIMEOUT, statement, &parameters).await {
            Err(error) if error.is_about_a_value() => Ok(false),
            rows => Ok(!rows?.is_empty()),
        }
    }
}
