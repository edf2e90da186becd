//! Reads the parts of stored events by which a consumer's inbox knows their messages.

use postrider_lookup::events::stored::{IS_ERASED, IS_REPLAY};
use postrider_lookup::events::{EventFilter, unix_us};
use postrider_postgres::{Admin, Error, literal};
use postrider_relay::AggregateKey;
use tokio_postgres::Row;

use super::{query, with_operator_grants};

/// A message of an event that is being erased. Each part may be unknown.
#[derive(Clone, Debug)]
pub(crate) struct ErasedMessage {
    pub(crate) id: Option<String>,
    /// Its exchange and its routing key.
    pub(crate) route: Option<(String, String)>,
    pub(crate) aggregate: Option<AggregateKey>,
    /// Its header `aggregate_seq`.
    pub(crate) seq: Option<i64>,
    /// The event's time in microseconds since the Unix epoch.
    pub(crate) time_us: Option<i64>,
}

/// Reads the matching events that the relay has stored. Their outbox rows may be gone.
pub(crate) async fn stored_messages(
    admin: &Admin,
    slot: &str,
    filter: &EventFilter,
) -> Result<Vec<ErasedMessage>, Error> {
    // The JSON operators fail for headers that contain an escaped NUL character.
    let statement = format!(
        r#"select q.message_id, q.exchange, q.routing_key, q.aggregate_type, q.aggregate_id, {} as time_us,
             substring(q.headers::text from '[{{,] *"aggregate_seq" *: *([0-9]{{1,18}})[ ,}}]')::bigint as seq
           from postrider.quarantine q where q.slot = {} and not {IS_ERASED} and not {IS_REPLAY} and {}"#,
        unix_us("q.committed_at"),
        literal(slot),
        filter.stored_condition()
    );
    let message = |row: &Row| {
        let text = |column: &str| row.get::<_, Option<String>>(column);
        ErasedMessage {
            id: text("message_id"),
            route: text("exchange").zip(text("routing_key")),
            aggregate: text("aggregate_type")
                .zip(text("aggregate_id"))
                .map(|(kind, id)| AggregateKey::new(&kind, &id)),
            seq: row.get("seq"),
            time_us: row.get("time_us"),
        }
    };
    Ok(with_operator_grants(admin, query(admin, &statement, &[]).await).await?.iter().map(message).collect())
}
