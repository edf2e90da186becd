//! Replaces the message of a quarantine row, for `postrider quarantine retry --remap`. It changes only the columns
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
use crate::sql::state::UNDELIVERED;

const ROUTE: &str = "exchange = $4, routing_key = $5";
const REST: &str =
    "message_id = $6, event_type = $7, correlation_id = $8, content_type = $9, timestamp_s = $10,
    headers = $11::json, further = $12::json, body = $13";

impl Admin {
    /// Stores `message`, or only its exchange and routing key, in an undelivered row. Returns false if there is no
    /// such row, or if the database cannot represent the message.
    #[doc(hidden)]
    pub async fn rewrite_message(
        &self,
        slot: &str,
        position: Position,
        message: &StoredMessage,
        route_only: bool,
    ) -> Result<bool, Error> {
        let (lsn, index) = position::of(position);
        let timestamp_s = message.timestamp_s.map(|seconds| i64::try_from(seconds).unwrap_or(i64::MAX));
        let all: [Parameter<'_>; 13] = [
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
        ];
        let (columns, parameters) =
            if route_only { (ROUTE.to_owned(), &all[..5]) } else { (format!("{ROUTE}, {REST}"), &all[..]) };
        // An automatic retry may have released the row meanwhile.
        let statement = format!(
            "update postrider.quarantine set {columns}
             where slot = $1 and commit_lsn = $2 and index = $3 and state in {UNDELIVERED} returning 1"
        );
        let what = "store the rebuilt message";
        match self.query_within(what, Operation::Operate, BATCH_TIMEOUT, &statement, parameters).await {
            Err(error) if error.is_about_a_value() => Ok(false),
            rows => Ok(!rows?.is_empty()),
        }
    }
}
