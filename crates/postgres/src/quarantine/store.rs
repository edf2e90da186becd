//! Inserts undeliverable, spilled and scheduled events into `postrider.quarantine`, in batches.

use std::borrow::Cow;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use postrider_relay::quarantine::task::{RowCounts, TaskOutput};
use postrider_relay::quarantine::{AggregateHash, NewRow, RowCause};
use tokio_postgres::types::{Timestamp, Type};

use super::text_encoding::TextEncoding;
use super::waiting::{COUNTS, INDEX_SCANS_ONLY, counts};
use super::{Transaction, headers, more_messages};
use crate::error::Error;
use crate::sql::pieces::PIECE_BYTES;
use crate::sql::position;
use crate::sql::state::HAS_REPLAY_HEADER;
use crate::sql::state::RowState::{self, Parked, Released, Scheduled, Waiting};
use crate::sql::text::{Sql, sql};

/// The size with which a row counts, in a read and against `limits.spill_bytes`. The constant stands for its other
/// columns and its index entries.
pub(super) const SIZE: &str = "
(400::bigint + coalesce(octet_length(body), 0) + octet_length(headers::text)
 + coalesce(octet_length(further::text), 0) + coalesce(octet_length(outbox_row::text), 0))";

/// The maximum number of rows per statement.
const ROWS: usize = 1000;

/// The maximum size of a batch, which is copied when it is sent. A larger row gets its own statement.
const BYTES: usize = 1 << 20;

/// The size limit for the JSON copy of an outbox row. A statement is limited to 1 GiB, and the other columns
/// may need most of that.
const ROW_MAX: usize = 128 << 20;

fn state(row: &NewRow) -> RowState {
    match row.cause.is_waiting() {
        true if row.cause == RowCause::DueTime => Scheduled,
        true => Waiting,
        false if row.released => Released,
        false => Parked,
    }
}

fn due_at(row: &NewRow) -> Option<Timestamp<SystemTime>> {
    row.due_us
        .map(|us| if us == i64::MAX { Timestamp::PosInfinity } else { Timestamp::Value(time(us.max(0))) })
}

/// The condition that a backfill has already stored the new row `t`, which happens if its event was also in the stream. The
/// copy's commit time is that of the backfill, or for a scheduled event that of the insert. A spilled event is always
/// stored, because the relay counts on its row.
static IS_COPIED: Sql = sql! {"
t.state <> {Waiting} and t.replay_id is null
and exists (select from postrider.relay where slot = $1 and existing_rows > 0)
and exists (select from (select * from postrider.quarantine where outbox_id = t.outbox_id offset 0) q
  where q.slot = $1 and q.replay_id is null and not {HAS_REPLAY_HEADER}
    and (q.committed_at > t.committed_at or q.committed_at = t.committed_at and t.due_at is not null)
    and (q.aggregate_key, q.timestamp_s, q.due_at, q.body) is not distinct from (t.aggregate_key, t.timestamp_s, t.due_at, t.body))"};

/// Existing rows are left unchanged. The body is the last parameter, so that growing the send buffer does not
/// copy it again. `uploaded` has expressions that replace some of the parameters.
fn insert_statement(uploaded: &[(usize, String)]) -> String {
    const COLUMNS: &str = "commit_lsn, index, state, scope, reason, detail, attempts, aggregate_key, aggregate_type,
        aggregate_id, exchange, routing_key, message_id, event_type, correlation_id, content_type, timestamp_s";
    // In a FROM clause, each array would be copied into a tuple store first.
    let value = |number| match uploaded.iter().find(|(replaced, _)| *replaced == number) {
        Some((_, expression)) => expression.clone(),
        None => format!("unnest(${number})"),
    };
    let (arrays, body) = ((2..=26).map(value).collect::<Vec<_>>().join(", "), value(28));
    format!(
        "with new as (
           insert into postrider.quarantine (slot, {COLUMNS}, headers, outbox_row, further, committed_at,
             outbox_id, cause, due_at, replay_id, row_key, body)
           select $1, {COLUMNS}, headers::json, outbox_row::json, further::json, committed_at,
             outbox_id, cause, due_at, replay_id, row_key, body
           from (select {arrays}, unnest($27)::jsonb, {body})
             as t ({COLUMNS}, headers, outbox_row, further, committed_at, outbox_id, cause, due_at, replay_id, row_key, body)
           where not ({IS_COPIED})
           on conflict do nothing returning state, {SIZE} as size)
         select {COUNTS} from new"
    )
}

impl Transaction<'_> {
    /// Runs [`postrider_relay::quarantine::task::Task::Store`].
    pub(super) async fn store(&self, all: &[NewRow]) -> Result<TaskOutput, Error> {
        let unseen = self.erasures_after(self.seen_decision).await?;
        let erased: Vec<_> = all.iter().filter(|row| row.is_omitted(&unseen)).collect();
        // The state machine logs the events that it knows to be erased.
        for row in erased.iter().filter(|row| !row.is_erased) {
            tracing::warn!(position = %row.position, "event dropped because an operator has erased it");
        }
        let mut rows = Cow::Borrowed(all);
        if !erased.is_empty() {
            rows.to_mut().retain(|row| !row.is_omitted(&unseen));
        }
        self.count(self.insert_all(&rows).await?);
        for row in rows.iter() {
            if let Some(oversized) = &row.message.oversized {
                Box::pin(self.add_oversized(row, oversized)).await?;
            }
        }
        if all.iter().any(|row| row.cause.is_waiting()) {
            return self.cancel_stored(&rows).await;
        }
        let released = self.follow_heads(&rows).await?;
        let keys: Vec<_> =
            erased.iter().filter_map(|row| row.aggregate.as_ref().map(AggregateHash::of)).collect();
        let free = if keys.is_empty() { keys } else { self.unblocked_aggregates(&keys, &[]).await? };
        Ok(TaskOutput::Quarantined { released, free })
    }

    /// Marks those of the new scheduled rows that are already cancelled, and reads the database's time.
    async fn cancel_stored(&self, rows: &[NewRow]) -> Result<TaskOutput, Error> {
        let scheduled = rows.iter().filter(|row| row.due_us.is_some());
        // The database may reject an id for its encoding. Such a row is still checked when it is due.
        let ids: Vec<_> = scheduled.map(|row| row.message.outbox_id().filter(|id| id.is_ascii())).collect();
        if !ids.is_empty() {
            self.batch(INDEX_SCANS_ONLY).await?;
            self.cancel_among(&ids).await?;
        }
        let now = self
            .query("select clock_timestamp() as now", &[], |row| Ok(unix_us(row.try_get("now")?)))
            .await?;
        Ok(TaskOutput::Stored { now_us: now.first().copied().unwrap_or_default() })
    }

    /// Inserts the rows and counts those that were new.
    async fn insert_all(&self, rows: &[NewRow]) -> Result<RowCounts, Error> {
        if self.is_unlogged {
            let why = "a crash would empty it because it is unlogged; run: alter table postrider.quarantine set logged";
            return Err(Error::outage(self.what, why));
        }
        let mut new = RowCounts::default();
        if self.row_by_row {
            self.batch("savepoint row").await?;
            for row in rows {
                new += self.store_one(row).await?;
                self.batch("release savepoint row; savepoint row").await?;
            }
            return Ok(new);
        }
        let mut left = rows;
        while !left.is_empty() {
            let (now, later) = left.split_at(batch_len(left));
            new += self.insert(now, TextEncoding::Utf8).await?;
            left = later;
        }
        Ok(new)
    }

    /// Inserts one row with the first fallback encoding that the database accepts.
    async fn store_one(&self, row: &NewRow) -> Result<RowCounts, Error> {
        match self.insert(std::slice::from_ref(row), TextEncoding::Escaped).await {
            Err(error) if error.is_about_a_value() => {
                self.batch("rollback to savepoint row").await?;
                self.insert(std::slice::from_ref(row), TextEncoding::Ascii).await
            }
            done => done,
        }
    }

    async fn insert(&self, rows: &[NewRow], encoding: TextEncoding) -> Result<RowCounts, Error> {
        fn column<'a, T>(rows: &'a [NewRow], value: impl FnMut(&'a NewRow) -> T) -> Vec<T> {
            rows.iter().map(value).collect()
        }
        let (commit_lsn, index) = position::of_all(&column(rows, |row| row.position));
        let state = column(rows, |row| state(row).as_str());
        let kept_row = |row: &'_ NewRow| row.message.row.as_ref().is_none_or(|json| json.len() <= ROW_MAX);
        let detail = column(rows, |row| {
            let size_note = if kept_row(row) { "" } else { "; the outbox row is too large to store" };
            let encoding_note = if encoding.lost(row).is_empty() {
                ""
            } else {
                "; ? marks characters outside the database's encoding, which are sent unchanged"
            };
            // The detail is informational, so it must not force the other columns into a lossy encoding.
            let detail_encoding = if encoding == TextEncoding::Utf8 { encoding } else { TextEncoding::Ascii };
            detail_encoding
                .text(&without_nul(&[&*row.detail, size_note, encoding_note].concat()))
                .into_owned()
        });
        let aggregate_key = column(rows, |row| Some(AggregateHash::of(row.aggregate.as_ref()?).0.to_vec()));
        let texts = |field: fn(&NewRow) -> Option<&str>| column(rows, |row| Some(encoding.text(field(row)?)));
        // PostgreSQL timestamps never come close to this limit.
        let timestamp_s =
            column(rows, |row| row.message.timestamp_s.map(|s| i64::try_from(s).unwrap_or(i64::MAX)));
        let mut headers = column(rows, |row| {
            Some(encoding.json(headers::write(
                &row.message.headers,
                &row.message.bad_headers,
                &encoding.lost(row),
            )))
        });
        let mut outbox_row = column(rows, |row| {
            row.message.row.as_deref().filter(|_| kept_row(row)).map(|json| encoding.json(json))
        });
        let mut further =
            column(rows, |row| Some(encoding.json(more_messages::write(&row.message.further)?)));
        // A key that the database's encoding may reject must not keep the event from being stored. Its receipt is then
        // empty, which the relay reports.
        let row_key = column(rows, |row| {
            row.row_key
                .as_deref()
                .map(|key| if encoding != TextEncoding::Ascii || key.is_ascii() { key } else { "{}" })
        });
        let mut body = column(rows, |row| row.message.body.as_deref());
        let uploaded = self
            .upload_large([(19, &mut headers), (20, &mut outbox_row), (21, &mut further)], &mut body)
            .await?;
        let parameters: [super::Parameter<'_>; 27] = [
            (&commit_lsn, Type::PG_LSN_ARRAY),
            (&index, Type::INT8_ARRAY),
            (&state, Type::TEXT_ARRAY),
            (&column(rows, |row| row.scope.as_str()), Type::TEXT_ARRAY),
            (&column(rows, |row| row.reason.as_str()), Type::TEXT_ARRAY),
            (&detail, Type::TEXT_ARRAY),
            (&column(rows, |row| i32::try_from(row.attempts).unwrap_or(i32::MAX)), Type::INT4_ARRAY),
            (&aggregate_key, Type::BYTEA_ARRAY),
            (&texts(|row| Some(row.aggregate.as_ref()?.parts().0)), Type::TEXT_ARRAY),
            (&texts(|row| Some(row.aggregate.as_ref()?.parts().1)), Type::TEXT_ARRAY),
            (&texts(|row| row.message.exchange.as_deref()), Type::TEXT_ARRAY),
            (&texts(|row| row.message.routing_key.as_deref()), Type::TEXT_ARRAY),
            (&texts(|row| row.message.message_id.as_deref()), Type::TEXT_ARRAY),
            (&texts(|row| row.message.event_type.as_deref()), Type::TEXT_ARRAY),
            (&texts(|row| row.message.correlation_id.as_deref()), Type::TEXT_ARRAY),
            (&texts(|row| row.message.content_type.as_deref()), Type::TEXT_ARRAY),
            (&timestamp_s, Type::INT8_ARRAY),
            (&headers, Type::TEXT_ARRAY),
            (&outbox_row, Type::TEXT_ARRAY),
            (&further, Type::TEXT_ARRAY),
            (&column(rows, |row| time(row.committed_us)), Type::TIMESTAMPTZ_ARRAY),
            (&texts(|row| row.message.outbox_id()), Type::TEXT_ARRAY),
            (&column(rows, |row| row.cause.as_str()), Type::TEXT_ARRAY),
            (&column(rows, due_at), Type::TIMESTAMPTZ_ARRAY),
            (&column(rows, |row| row.replay), Type::INT8_ARRAY),
            (&row_key, Type::TEXT_ARRAY),
            (&body, Type::BYTEA_ARRAY),
        ];
        Ok(self.query(&insert_statement(&uploaded), &parameters, counts).await?.pop().unwrap_or_default())
    }

    /// If the statement has a single row, takes its large values out of these parameters and uploads them. Returns the numbers
    /// of those parameters, with the expressions that replace them.
    async fn upload_large(
        &self,
        texts: [(usize, &mut [Option<Cow<'_, str>>]); 3],
        bodies: &mut [Option<&[u8]>],
    ) -> Result<Vec<(usize, String)>, Error> {
        let mut uploaded = Vec::new();
        for (number, values) in texts {
            if let [value] = values
                && let Some(text) = value.take_if(|text| text.len() > PIECE_BYTES)
            {
                let bytes = self.upload(&format!("parameter_{number}"), text.as_bytes()).await?;
                uploaded.push((number, self.owner.admin.0.encoding.text(&bytes)));
            }
        }
        if let [value] = bodies
            && let Some(body) = value.take_if(|body| body.len() > PIECE_BYTES)
        {
            uploaded.push((28, self.upload("body", body).await?));
        }
        Ok(uploaded)
    }
}

/// How many of the rows go into one statement; at least one.
fn batch_len(rows: &[NewRow]) -> usize {
    let mut bytes = 0;
    let mut count = 0;
    for row in rows.iter().take(ROWS) {
        let size = row.message.memory_bytes();
        if count > 0 && bytes + size > BYTES {
            break;
        }
        bytes += size;
        count += 1;
    }
    count
}

/// Replaces NUL, which a broker's error text may contain and PostgreSQL rejects.
pub(super) fn without_nul(detail: &str) -> String {
    detail.replace('\0', "\u{FFFD}")
}

/// Converts microseconds since the Unix epoch without loss.
pub(super) fn time(unix_us: i64) -> SystemTime {
    let offset = Duration::from_micros(unix_us.unsigned_abs());
    if unix_us < 0 { UNIX_EPOCH - offset } else { UNIX_EPOCH + offset }
}

/// The inverse of [`time`].
pub(super) fn unix_us(time: SystemTime) -> i64 {
    let us = |offset: Duration| i64::try_from(offset.as_micros()).unwrap_or(i64::MAX);
    match time.duration_since(UNIX_EPOCH) {
        Ok(since) => us(since),
        Err(before) => -us(before.duration()),
    }
}

#[cfg(test)]
mod tests {
    use postrider_relay::quarantine::{Scope, StoredMessage};
    use postrider_relay::{Lsn, Position, Reason};
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]

        #[test]
        fn a_time_is_exact_to_the_microsecond(us in -(1_i64 << 57)..1 << 58) {
            prop_assert_eq!(unix_us(time(us)), us);
        }
    }

    #[test]
    fn a_large_row_has_a_statement_of_its_own() {
        let row = |bytes: usize| NewRow {
            position: Position { commit_lsn: Lsn(1), index: 0 },
            scope: Scope::Key,
            released: false,
            reason: Reason::Unrouted,
            detail: String::new(),
            attempts: 0,
            aggregate: None,
            committed_us: 0,
            message: StoredMessage { body: Some(vec![0; bytes].into()), ..StoredMessage::default() },
            cause: RowCause::Route,
            due_us: None,
            replay: None,
            is_erased: false,
            row_key: None,
        };
        let check = |sizes: &[usize], expected: usize| {
            let rows: Vec<_> = sizes.iter().copied().map(row).collect();
            assert_eq!(batch_len(&rows), expected, "{sizes:?}");
        };
        check(&[0], 1);
        check(&[3 * BYTES, 1], 1);
        check(&[1, 3 * BYTES, 1], 1);
        check(&[BYTES / 3, BYTES / 3, BYTES / 2], 2);
        check(&[1; ROWS + 1], ROWS);
    }
}
