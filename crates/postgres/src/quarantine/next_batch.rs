//! Reads the next batch of released rows. A first query picks rows by size, and a second one fetches them.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use postrider_relay::Position;
use postrider_relay::quarantine::task::TaskOutput;
use postrider_relay::quarantine::{AggregateHash, RowToRetry, Scope, StoredMessage};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::text_encoding::TextEncoding;
use super::{Parameter, Transaction, headers, more_messages, store};
use crate::error::Error;
use crate::preflight::schema_level::SchemaLevel;
use crate::sql::position::{self, RowError, position};
use crate::sql::state::FINAL;
use crate::sql::state::RowState::Released;

/// Selects the rows at the positions in the arrays $2 and $3, in that order, with `more_columns` after those that
/// [`released`] decodes. It omits a row that an operator has erased or cancelled since the row was picked.
pub(super) fn rows_statement(schema: SchemaLevel, more_columns: &str) -> String {
    let further = schema.or_null(SchemaLevel::ROUTES, "further");
    format!(
        "select q.*
         from unnest($2, $3) with ordinality n (commit_lsn, index, at)
         cross join lateral (
           select commit_lsn, index, scope, aggregate_key, committed_at, exchange, routing_key, message_id,
             event_type, correlation_id, content_type, timestamp_s, headers::text, body, outbox_row::text,
             {further}::text as further {more_columns}, state
           from postrider.quarantine
           where slot = $1 and commit_lsn = n.commit_lsn and index = n.index limit 1) q
         where q.state not in {FINAL}
         order by n.at"
    )
}

impl Transaction<'_> {
    /// Reads the oldest released rows that are not in flight, up to `rows` rows and `bytes` of bodies. A
    /// single larger row is still returned.
    pub(super) async fn page(
        &self,
        busy: &[AggregateHash],
        busy_rows: &[Position],
        rows: usize,
        bytes: usize,
    ) -> Result<TaskOutput, Error> {
        let (chosen, more) = self.choose(busy, busy_rows, rows, bytes).await?;
        let (commit_lsns, indexes) = position::of_all(&chosen);
        let parameters: [Parameter<'_>; 2] =
            [(&commit_lsns, Type::PG_LSN_ARRAY), (&indexes, Type::INT8_ARRAY)];
        Ok(TaskOutput::Page {
            rows: self.query(&rows_statement(self.schema, ""), &parameters, released).await?,
            more,
        })
    }

    /// Returns the positions for the batch, and whether more rows remain.
    async fn choose(
        &self,
        busy: &[AggregateHash],
        busy_rows: &[Position],
        rows: usize,
        bytes: usize,
    ) -> Result<(Vec<Position>, bool), Error> {
        let busy: Vec<&[u8]> = busy.iter().map(|AggregateHash(bytes)| bytes.as_slice()).collect();
        let busy_rows: HashSet<Position> = busy_rows.iter().copied().collect();
        // In-flight rows are filtered on the client, so that the server can use a plain index scan. One extra
        // row shows whether more remain.
        let limit = rows.saturating_add(busy_rows.len()).saturating_add(1);
        let limit = i64::try_from(limit).unwrap_or(i64::MAX);
        let parameters: [Parameter<'_>; 2] = [(&busy, Type::BYTEA_ARRAY), (&limit, Type::INT8)];
        let decode = |row: &Row| Ok((position(row, 0)?, usize::try_from(row.try_get::<_, i64>(2)?)?));
        let statement = format!(
            "select commit_lsn, index, coalesce(octet_length(body), 0)::bigint + coalesce(octet_length({}::text), 0)
             from postrider.quarantine
             where slot = $1 and state = {Released}
               and (scope <> 'key' or aggregate_key is null or aggregate_key <> all ($2))
             order by commit_lsn, index limit $3",
            self.schema.or_null(SchemaLevel::ROUTES, "further")
        );
        let candidates = self.query(&statement, &parameters, decode).await?;
        let (mut chosen, mut chosen_bytes) = (Vec::new(), 0);
        for (position, size) in candidates.into_iter().filter(|(position, _)| !busy_rows.contains(position)) {
            if chosen.len() == rows || (!chosen.is_empty() && chosen_bytes + size > bytes) {
                return Ok((chosen, true));
            }
            chosen.push(position);
            chosen_bytes += size;
        }
        Ok((chosen, false))
    }
}

/// Decodes a result row of [`rows_statement`].
pub(super) fn released(row: &Row) -> Result<RowToRetry, RowError> {
    let scope = match row.try_get(2)? {
        "key" => Scope::Key,
        "event" => Scope::Event,
        other => return Err(format!("invalid scope {other:?}").into()),
    };
    let aggregate = match row.try_get::<_, Option<&[u8]>>(3)? {
        Some(bytes) => Some(AggregateHash(bytes.try_into()?)),
        None => None,
    };
    let (draft, fault) = match stored_message(row)? {
        Ok(draft) => (draft, None),
        Err(fault) => (StoredMessage::default(), Some(fault)),
    };
    Ok(RowToRetry {
        position: position(row, 0)?,
        scope,
        aggregate,
        committed_us: store::unix_us(row.try_get::<_, SystemTime>(4)?),
        draft,
        fault,
    })
}

/// Decodes the message. The inner error describes an operator's invalid edit.
fn stored_message(row: &Row) -> Result<Result<StoredMessage, String>, RowError> {
    let Ok(timestamp_s) = row.try_get::<_, Option<i64>>(11)?.map(u64::try_from).transpose() else {
        return Ok(Err("timestamp_s is negative".to_owned()));
    };
    let (headers, mut texts) = match headers::read(row.try_get(12)?) {
        Ok(headers) => headers,
        Err(fault) => return Ok(Err(fault)),
    };
    // Use a preserved original only if the operator has not edited its column.
    texts.retain(|column, text| {
        row.try_get::<_, Option<&str>>(&**column)
            .is_ok_and(|stored| stored == Some(&*TextEncoding::Ascii.text(text)))
    });
    let text = |column: &str| match texts.get(column) {
        Some(text) => Ok(Some(&**text)),
        None => row.try_get::<_, Option<&str>>(column),
    };
    let further = match text("further")?.map_or_else(|| Ok(Vec::new()), more_messages::read) {
        Ok(further) => further,
        Err(fault) => return Ok(Err(fault)),
    };
    Ok(Ok(StoredMessage {
        exchange: text("exchange")?.map(Arc::from),
        routing_key: text("routing_key")?.map(Box::from),
        message_id: text("message_id")?.map(Box::from),
        event_type: text("event_type")?.map(Box::from),
        correlation_id: text("correlation_id")?.map(Box::from),
        content_type: text("content_type")?.map(Arc::from),
        timestamp_s,
        headers,
        bad_headers: Vec::new(),
        body: row.try_get::<_, Option<&[u8]>>(13)?.map(Bytes::copy_from_slice),
        row: text("outbox_row")?.map(Box::from),
        further,
    }))
}
