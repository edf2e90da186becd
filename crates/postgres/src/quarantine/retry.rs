//! Retries failed events: releases rows automatically, reads the released rows in batches, and stores their results.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use postrider_relay::Position;
use postrider_relay::quarantine::task::{RowCause, TaskOutput};
use postrider_relay::quarantine::{AggregateHash, FailedRetry, RowToRetry, Scope, StoredMessage};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::text_encoding::TextEncoding;
use super::{Parameter, Transaction, headers, more_messages, row_position, store};
use crate::error::Error;
use crate::preflight::schema_level::SchemaLevel;
use crate::sql::position::{self, RowError};
use crate::sql::state::RowState::{Delivered, Parked, Released};
use crate::sql::state::{FINAL, UNDELIVERED};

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

/// Marks the row at position ($2, $3) as delivered. If $4 is true, this overrides a decision that came after
/// the row was read.
const DELIVERED: &str = "
update postrider.quarantine set state = 'delivered', changed_at = now()
where slot = $1 and commit_lsn = $2 and index = $3 and (state = 'released' or $4 and state <> 'delivered')";

/// Parks the remaining released rows of aggregate $2.
const PARK_FOLLOWERS: &str = "
update postrider.quarantine set state = 'parked', changed_at = now()
where slot = $1 and aggregate_key = $2 and state = 'released' and scope = 'key'";

/// Selects the first row of each unit to release: the probes, and the units of routes that work again.
fn units_to_release(schema: SchemaLevel) -> String {
    let cause = schema.or_null(SchemaLevel::SCHEDULING, "cause");
    format!(
        "with undelivered as (
      select commit_lsn, index, state, reason, exchange, routing_key, changed_at,
             case when scope = 'key' then aggregate_key end as key,
             -- Earlier releases stored no cause, but their texts for a failed route are known.
             coalesce({cause} in ('route', 'follower'),
                      reason in ('unrouted', 'unconfirmed', 'follower')
                      or reason = 'channel_closed' and detail ~ '^(not tried|[^:]*: 40[34] )')
             -- An operator's decision stands, unless it was a retry.
             and (command_id is null or command_id in (select id from postrider.command where verb = 'retry'))
               as eligible
      from postrider.quarantine where slot = $1 and state in {UNDELIVERED}
    ), heads as (
      (select distinct on (key) *, bool_and(eligible) over unit as all_eligible, count(*) over unit as size
       from undelivered where key is not null
       window unit as (partition by key) order by key, commit_lsn, index)
      union all
      select *, eligible, 1 from undelivered where key is null
    ), candidates as (
      select key, commit_lsn, index, state, exchange, routing_key, changed_at, size
      from heads where all_eligible and reason <> 'follower'
    ), by_route as (
      select *, row_number() over (route order by state <> {Parked}, changed_at, commit_lsn, index) as turn,
             bool_or(state = {Released}) over route as probing,
             max(changed_at) filter (where state = {Delivered}) over route
               > max(changed_at) filter (where state = {Parked}) over route as works
      from (select * from candidates
            union all
            select null, null, null, {Delivered}, exchange, routing_key, max(changed_at), 0
            from postrider.quarantine
            where slot = $1 and state = {Delivered} and exists (select from candidates)
            group by exchange, routing_key) history
      window route as (partition by exchange, routing_key)
    )
    select key, commit_lsn, index from by_route where state = {Parked} and works
    union all
    -- A failed probe rewrites every row of its aggregate twice, so large aggregates are probed less often.
    (select key, commit_lsn, index from by_route
     where state = {Parked} and works is not true and turn = 1 and not probing
       and changed_at < now() - size * interval '1 millisecond'
     order by changed_at limit 100)
    order by commit_lsn, index limit 10000"
    )
}

const RELEASE_AGGREGATES: &str = "
update postrider.quarantine set state = 'released', changed_at = now()
where slot = $1 and aggregate_key = any ($2) and state = 'parked' and scope = 'key'";

const RELEASE_ROW: &str = "
update postrider.quarantine set state = 'released', changed_at = now()
where slot = $1 and commit_lsn = $2 and index = $3 and state = 'parked'";

/// All aggregates with released rows. This includes those of a round whose commit was not observed.
const RELEASED: &str = "
select distinct aggregate_key from postrider.quarantine
where slot = $1 and state = 'released' and scope = 'key' and aggregate_key is not null";

impl Transaction<'_> {
    /// Reads the oldest released rows that are not in flight, up to `rows` rows and `bytes` of bodies. A
    /// single larger row is still returned. A first query picks rows by size, and a second one fetches them.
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
        let decode = |row: &Row| Ok((row_position(row)?, usize::try_from(row.try_get::<_, i64>("size")?)?));
        let statement = format!(
            "select commit_lsn, index, coalesce(octet_length(body), 0)::bigint + coalesce(octet_length({}::text), 0) as size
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

    /// Marks confirmed rows as delivered.
    pub(super) async fn record_delivered(&self, positions: &[Position]) -> Result<TaskOutput, Error> {
        let rows =
            self.for_each(DELIVERED, positions, &[(&self.owner.follows_decisions, Type::BOOL)]).await?;
        Ok(TaskOutput::Changed { rows, aggregates: self.unblocked_aggregates(&[], positions).await? })
    }

    /// Parks a row whose retry failed, together with the rest of its aggregate.
    pub(super) async fn park_again(
        &self,
        row: &FailedRetry,
        cause: Option<RowCause>,
    ) -> Result<TaskOutput, Error> {
        let (commit_lsn, index) = position::of(row.position);
        let (attempts, detail) = (i64::from(row.attempts), self.storable(&row.detail));
        let parameters: [Parameter<'_>; 6] = [
            (&commit_lsn, Type::PG_LSN),
            (&index, Type::INT8),
            (&row.reason.as_str(), Type::TEXT),
            (&detail, Type::TEXT),
            (&attempts, Type::INT8),
            (&cause.map(RowCause::as_str), Type::TEXT),
        ];
        let set_cause = if self.schema >= SchemaLevel::SCHEDULING { "cause = $7," } else { "" };
        let statement = format!(
            "update postrider.quarantine
             set state = {Parked}, reason = $4, detail = $5, {set_cause} changed_at = now(),
               attempts = least(attempts::bigint + $6, 2147483647)::integer
             where slot = $1 and commit_lsn = $2 and index = $3 and state = {Released}
             returning case when scope = 'key' then aggregate_key end as key"
        );
        let keys: Vec<Option<Vec<u8>>> =
            self.query(&statement, &parameters, |row| Ok(row.try_get("key")?)).await?;
        if let Some(Some(key)) = keys.first() {
            self.execute(PARK_FOLLOWERS, &[(key, Type::BYTEA)]).await?;
        }
        Ok(TaskOutput::Done)
    }

    /// Releases the rows for one round of `quarantine.auto_retry`.
    ///
    /// The unit of a retry is a parked aggregate or an independent row. On each failing route, one unit is released
    /// as a probe. The others follow once a row of that route has been delivered after its latest failure.
    pub(super) async fn auto_retry(&self) -> Result<TaskOutput, Error> {
        let (mut keys, mut independent) = (Vec::new(), Vec::new());
        let decode = |row: &Row| Ok((row.try_get::<_, Option<Vec<u8>>>("key")?, row_position(row)?));
        for (key, position) in self.query(&units_to_release(self.schema), &[], decode).await? {
            match key {
                Some(key) => keys.push(key),
                None => independent.push(position),
            }
        }
        let rows = self.execute(RELEASE_AGGREGATES, &[(&keys, Type::BYTEA_ARRAY)]).await?
            + self.for_each(RELEASE_ROW, &independent, &[]).await?;
        Ok(TaskOutput::Changed { rows, aggregates: self.keys(RELEASED, &[]).await? })
    }
}

/// Decodes a result row of [`rows_statement`].
pub(super) fn released(row: &Row) -> Result<RowToRetry, RowError> {
    let scope = match row.try_get("scope")? {
        "key" => Scope::Key,
        "event" => Scope::Event,
        other => return Err(format!("invalid scope {other:?}").into()),
    };
    let aggregate = match row.try_get::<_, Option<&[u8]>>("aggregate_key")? {
        Some(bytes) => Some(AggregateHash(bytes.try_into()?)),
        None => None,
    };
    let (draft, fault) = match stored_message(row)? {
        Ok(draft) => (draft, None),
        Err(fault) => (StoredMessage::default(), Some(fault)),
    };
    Ok(RowToRetry {
        position: row_position(row)?,
        scope,
        aggregate,
        committed_us: store::unix_us(row.try_get::<_, SystemTime>("committed_at")?),
        draft,
        fault,
    })
}

/// Decodes the message. The inner error describes an operator's invalid edit.
fn stored_message(row: &Row) -> Result<Result<StoredMessage, String>, RowError> {
    let Ok(timestamp_s) = row.try_get::<_, Option<i64>>("timestamp_s")?.map(u64::try_from).transpose() else {
        return Ok(Err("timestamp_s is negative".to_owned()));
    };
    let (headers, mut texts) = match headers::read(row.try_get("headers")?) {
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
    }))
}
