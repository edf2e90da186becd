//! Reads rows back, whether they are released, spilled or scheduled. A first query picks rows by size, and a second one
//! fetches them.

use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use postrider_relay::quarantine::{AggregateHash, Scope, StoredMessage, StoredRow};
use postrider_relay::{Position, Reason};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::text_encoding::TextEncoding;
use super::{Parameter, Transaction, headers, more_messages, row_position, store};
use crate::error::Error;
use crate::sql::pieces::PIECE_BYTES;
use crate::sql::position::{self, RowError};
use crate::sql::state::FINAL;
use crate::sql::text::{Sql, sql};

/// Selects the rows at the positions in the arrays $2 and $3, in that order. It omits a row that an operator has erased
/// or cancelled since the row was picked. A body or extra routes above $4 bytes are left for [`Transaction::download`]. Headers
/// above $5 cannot be sent, and the copy of the outbox row is never needed to send an event.
static ROWS: Sql = sql! {"
select q.*
from unnest($2, $3) with ordinality n (commit_lsn, index, at)
cross join lateral (
  select commit_lsn, index, state, scope, reason, detail, cause, aggregate_key, committed_at, due_at, replay_id, exchange,
    routing_key, message_id, event_type, correlation_id, content_type, timestamp_s, xmin::text as version,
    case when octet_length(headers::text) <= $5 then headers::text end as headers,
    case when length(body) <= $4 then body end as body, coalesce(length(body), 0) as body_bytes,
    case when octet_length(outbox_row::text) <= $4 then outbox_row::text end as outbox_row,
    case when octet_length(further::text) <= $4 then further::text end as further, further is not null as has_further
  from postrider.quarantine
  where slot = $1 and commit_lsn = n.commit_lsn and index = n.index limit 1) q
where q.state not in {FINAL}
order by n.at"};

/// More than the JSON of any headers that fit into an AMQP frame.
const HEADERS_BYTES_MAX: i32 = 16 << 20;

/// The columns that [`ROWS`] has left out of a row.
struct LeftOut {
    /// The row's `xmin`.
    version: String,
    body_bytes: Option<usize>,
    has_further: bool,
}

impl LeftOut {
    fn of(row: &Row) -> Result<Option<Self>, RowError> {
        let bytes = usize::try_from(row.try_get::<_, i32>("body_bytes")?)?;
        let body_bytes = Some(bytes).filter(|bytes| *bytes > PIECE_BYTES);
        let has_further = row.try_get("has_further")? && row.try_get::<_, Option<&str>>("further")?.is_none();
        if body_bytes.is_none() && !has_further {
            return Ok(None);
        }
        Ok(Some(Self { version: row.try_get("version")?, body_bytes, has_further }))
    }
}

impl Transaction<'_> {
    /// Returns those first rows of the query `candidates` that fit into `bytes`, and whether any other row follows. The first
    /// one always fits. The query must have [`store::SIZE`] as its column `size`.
    pub(super) async fn pick<T>(
        &self,
        candidates: &str,
        parameters: &[Parameter<'_>],
        bytes: usize,
        decode: impl Fn(&Row) -> Result<T, RowError>,
    ) -> Result<(Vec<T>, bool), Error> {
        // The server has to decompress JSON to measure it. The limit stops that at the first row that does not fit.
        let statement = format!(
            "with picked as (
               select *, row_number() over w as number, row_number() over w = 1 or sum(size) over w <= {bytes} as fits
               from ({candidates}) c window w as (rows unbounded preceding))
             select * from picked limit (select number from picked where not fits limit 1)"
        );
        let if_fitting = |row: &Row| row.try_get::<_, bool>("fits")?.then(|| decode(row)).transpose();
        let rows = self.query(&statement, parameters, if_fitting).await?;
        let has_more = rows.last().is_some_and(Option::is_none);
        Ok((rows.into_iter().flatten().collect(), has_more))
    }

    /// Runs [`ROWS`].
    pub(super) async fn fetch(
        &self,
        positions: &[Position],
        decode: fn(&Row) -> Result<StoredRow, RowError>,
    ) -> Result<Vec<StoredRow>, Error> {
        if positions.is_empty() {
            return Ok(Vec::new());
        }
        let (lsns, indexes) = position::of_all(positions);
        let piece_bytes = i32::try_from(PIECE_BYTES).unwrap_or(i32::MAX);
        let parameters: [Parameter<'_>; 4] = [
            (&lsns, Type::PG_LSN_ARRAY),
            (&indexes, Type::INT8_ARRAY),
            (&piece_bytes, Type::INT4),
            (&HEADERS_BYTES_MAX, Type::INT4),
        ];
        'fetch: loop {
            let mut rows =
                self.query(&ROWS, &parameters, |row| Ok((decode(row)?, LeftOut::of(row)?))).await?;
            for (row, left_out) in &mut rows {
                if let Some(left_out) = left_out
                    && !Box::pin(self.complete(row, left_out)).await?
                {
                    continue 'fetch;
                }
            }
            return Ok(rows.into_iter().map(|(row, _)| row).collect());
        }
    }

    /// Reads the large columns of a row, unless it is going to fail anyway. Returns false if the row has changed meanwhile.
    async fn complete(&self, row: &mut StoredRow, left_out: &LeftOut) -> Result<bool, Error> {
        let (LeftOut { version, body_bytes, has_further }, max) =
            (left_out, self.owner.target.message_bytes_max);
        if let Some(bytes) = body_bytes.filter(|bytes| *bytes > max) {
            let detail = format!("the body has {bytes} bytes, the limit is {max}");
            row.failure.get_or_insert((Reason::MessageTooLarge, detail));
        }
        if row.failure.is_some() {
            return Ok(true);
        }
        // The JSON is freed before the body is read.
        if *has_further {
            let value = self.owner.admin.0.encoding.bytes("further::text");
            let Some(json) = self.download(row.position, version, &value).await? else { return Ok(false) };
            match more_messages::read(&String::from_utf8_lossy(&json)) {
                Ok(further) => row.message.further = further,
                Err(fault) => row.failure = Some((Reason::BadHeader, fault)),
            }
        }
        if body_bytes.is_some() {
            let Some(body) = self.download(row.position, version, "body").await? else { return Ok(false) };
            row.message.body = Some(body.into());
        }
        Ok(true)
    }
}

/// Decodes a result row of [`ROWS`].
pub(super) fn stored_row(row: &Row) -> Result<StoredRow, RowError> {
    let scope = match row.try_get("scope")? {
        "key" => Scope::Key,
        "event" => Scope::Event,
        other => return Err(format!("invalid scope {other:?}").into()),
    };
    let aggregate = match row.try_get::<_, Option<&[u8]>>("aggregate_key")? {
        Some(bytes) => Some(AggregateHash(bytes.try_into()?)),
        None => None,
    };
    let (message, failure) = match stored_message(row)? {
        Ok(message) => (message, None),
        Err(fault) => (StoredMessage::default(), Some((Reason::BadHeader, fault))),
    };
    Ok(StoredRow {
        position: row_position(row)?,
        scope,
        aggregate,
        committed_us: store::unix_us(row.try_get::<_, SystemTime>("committed_at")?),
        message,
        failure,
        replay: None,
        is_redirected: false,
    })
}

/// Decodes the message. The inner error describes an operator's invalid edit.
fn stored_message(row: &Row) -> Result<Result<StoredMessage, String>, RowError> {
    let Ok(timestamp_s) = row.try_get::<_, Option<i64>>("timestamp_s")?.map(u64::try_from).transpose() else {
        return Ok(Err("timestamp_s is negative".to_owned()));
    };
    let Some(headers) = row.try_get("headers")? else {
        return Ok(Err(format!("the headers take more than {HEADERS_BYTES_MAX} bytes")));
    };
    let (headers, mut texts) = match headers::read(headers) {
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
        body: row.try_get::<_, Option<&[u8]>>("body")?.map(Bytes::copy_from_slice),
        row: text("outbox_row")?.map(Box::from),
        further,
        oversized: None,
    }))
}
