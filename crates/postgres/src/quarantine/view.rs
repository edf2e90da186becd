//! Read-only queries behind `postrider quarantine list`, `show` and `status`.
//!
//! Results are paged, so memory does not depend on the size of the table. Bodies are fetched only on request.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use postrider_relay::Position;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::quarantine::filter::{Condition, Filter};
use crate::sql::position;
use crate::sql::state::RowState::Parked;
use crate::sql::state::{FAILED, UNDELIVERED};

/// A summary of one quarantine row. Serialized as an element of `quarantine list --json`.
///
/// In lists, texts are truncated to 1,024 characters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ParkedEvent {
    /// The event's position, such as `0/16B3748/3`.
    #[serde(with = "position_text")]
    pub position: Position,
    /// `parked`, `released` (being sent), `delivered` or `discarded`.
    pub state: String,
    /// `key`: the later events of its aggregate wait behind it; `event`: none do.
    pub scope: String,
    /// The reason code.
    pub reason: String,
    /// A description of the failure.
    pub detail: String,
    /// How often it was tried.
    pub attempts: i64,
    /// The aggregate's type, if it could be read.
    pub aggregate_type: Option<String>,
    /// The aggregate's id, if it could be read.
    pub aggregate_id: Option<String>,
    /// The event's id.
    pub message_id: Option<String>,
    /// The event's type.
    pub event_type: Option<String>,
    /// The destination exchange.
    pub exchange: Option<String>,
    /// The routing key.
    pub routing_key: Option<String>,
    /// The size of its body; null where there was no readable payload.
    pub bytes: Option<i64>,
    /// When its transaction was committed (RFC 3339, as all times here).
    pub committed_at: String,
    /// When it was parked.
    pub parked_at: String,
    /// When its state last changed.
    pub changed_at: String,
    /// The role that requested the last change.
    pub changed_by: Option<String>,
}

/// One complete quarantine row, without truncation.
#[derive(Clone, Debug)]
pub struct ParkedMessage {
    /// The summary.
    pub event: ParkedEvent,
    /// The remaining columns.
    pub rest: MessageRest,
    /// The body, if it was asked for and there is one.
    pub body: Option<Vec<u8>>,
}

/// The columns that `quarantine show --json` adds to the summary.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MessageRest {
    /// The property `correlation_id`.
    pub correlation_id: Option<String>,
    /// The property `content_type`.
    pub content_type: Option<String>,
    /// The property `timestamp`, seconds since the Unix epoch.
    pub timestamp_s: Option<i64>,
    /// The headers as stored.
    pub headers: Box<RawValue>,
    /// For a row that could not be mapped: its columns, except the payload.
    pub outbox_row: Option<Box<RawValue>>,
    /// The id in `postrider.command` of the last request that changed its state.
    pub command_id: Option<i64>,
    /// The messages for extra routes, without their bodies.
    pub further: Option<Box<RawValue>>,
}

/// Totals over the undelivered rows that match a filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Totals {
    /// Rows.
    pub events: u64,
    /// Aggregates.
    pub aggregates: u64,
    /// Bytes of their bodies.
    pub bytes: u64,
}

/// Counts of undelivered rows, up to a limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Undelivered {
    /// Rows that wait for an operator.
    pub parked: u64,
    /// Rows that are being sent.
    pub released: u64,
    /// Parked and released rows per reason.
    pub reasons: BTreeMap<String, u64>,
    /// False if there are more than were counted.
    pub complete: bool,
}

/// The timeout for queries that may scan the whole table.
pub const SCAN_TIMEOUT: Duration = Duration::from_secs(120);

/// Characters per text in a list. A column can hold up to a gigabyte.
const TEXT_MAX: u32 = 1024;

/// How many rows are counted for [`Undelivered`].
const COUNT_MAX: u32 = 100_000;

/// Selects `further` of the row `q` without the bodies. Unicode escapes become `?`, because the database may be
/// unable to represent them.
const FURTHER: &str = r"(
  select json_agg(json_build_object('exchange', m -> 'exchange', 'routing_key', m -> 'routing_key',
    'message_id', m -> 'message_id', 'event_type', m -> 'event_type', 'correlation_id', m -> 'correlation_id',
    'content_type', m -> 'content_type', 'timestamp_s', m -> 'timestamp_s', 'headers', m -> 'headers'))
  from json_array_elements(
    regexp_replace(q.further::text, '(?<!\\)((?:\\\\)*)\\u[0-9a-fA-F]{4}', '\1?', 'g')::json) m)";

/// Returns the positions of the next `rows` matching rows. Only parked and released rows count, unless
/// `all_states` is set.
pub async fn parked_positions(
    admin: &Admin,
    slot: &str,
    filter: &Filter,
    all_states: bool,
    after: Option<Position>,
    rows: u32,
) -> Result<Vec<Position>, Error> {
    let mut condition = Condition::of(slot, filter);
    condition.in_states(if all_states { FAILED } else { UNDELIVERED });
    if let Some(after) = after {
        condition.after(after);
    }
    let statement = format!(
        "select q.commit_lsn, q.index from postrider.quarantine q
         where {} order by q.commit_lsn, q.index limit {rows}",
        condition.text()
    );
    let found = query_quarantine(admin, "list the quarantine", &statement, &condition).await?;
    let position = |row| position::position(row, 0);
    found.iter().map(position).collect::<Result<_, _>>().map_err(unreadable)
}

/// Returns the positions of the `rows` matching scheduled events that are due first.
pub async fn scheduled_positions(
    admin: &Admin,
    slot: &str,
    filter: &Filter,
    rows: u64,
) -> Result<Vec<Position>, Error> {
    let condition = Condition::of_pending(slot, filter);
    let statement = format!(
        "select q.commit_lsn, q.index from postrider.quarantine q
         where {} order by q.due_at, q.commit_lsn, q.index limit {}",
        condition.text(),
        i64::try_from(rows).unwrap_or(i64::MAX)
    );
    let found = query_quarantine(admin, "list the scheduled events", &statement, &condition).await?;
    found.iter().map(|row| position::position(row, 0)).collect::<Result<_, _>>().map_err(unreadable)
}

/// The rows at these positions, in their order.
pub async fn parked_events(
    admin: &Admin,
    slot: &str,
    positions: &[Position],
) -> Result<Vec<ParkedEvent>, Error> {
    events_at(admin, slot, positions, TEXT_MAX).await
}

/// Like [`parked_events`], with at most `text_max` characters of each text.
pub async fn events_at(
    admin: &Admin,
    slot: &str,
    positions: &[Position],
    text_max: u32,
) -> Result<Vec<ParkedEvent>, Error> {
    let mut condition = Condition::of_slot(slot);
    condition.at_positions(positions);
    let statement = format!(
        "select {} from postrider.quarantine q where {} order by q.commit_lsn, q.index",
        event_json(Some(text_max)),
        condition.text()
    );
    let found = query_quarantine(admin, "list the quarantine", &statement, &condition).await?;
    found.iter().map(|row| document(row, 0)).collect()
}

/// One row in full, with its body if that is asked for; None if there is no such row.
pub async fn parked_message(
    admin: &Admin,
    slot: &str,
    position: Position,
    body: bool,
) -> Result<Option<ParkedMessage>, Error> {
    let mut condition = Condition::of_slot(slot);
    condition.at_positions(&[position]);
    let statement = format!(
        "select {}, json_build_object('correlation_id', q.correlation_id, 'content_type', q.content_type,
           'timestamp_s', q.timestamp_s, 'headers', q.headers, 'outbox_row', q.outbox_row,
           'command_id', q.command_id, 'further', {FURTHER})::text, {}
         from postrider.quarantine q where {}",
        event_json(None),
        if body { "q.body" } else { "null::bytea" },
        condition.text()
    );
    let found = query_quarantine(admin, "show the quarantined event", &statement, &condition).await?;
    let Some(row) = found.first() else { return Ok(None) };
    Ok(Some(ParkedMessage { event: document(row, 0)?, rest: document(row, 1)?, body: row.get(2) }))
}

/// Sums up the undelivered rows that match the filter.
pub async fn parked_totals(admin: &Admin, slot: &str, filter: &Filter) -> Result<Totals, Error> {
    let mut condition = Condition::of(slot, filter);
    condition.in_states(UNDELIVERED);
    let statement = format!(
        "select count(*), count(distinct q.aggregate_key), coalesce(sum(octet_length(q.body)), 0)::bigint
         from postrider.quarantine q where {}",
        condition.text()
    );
    let found = query_quarantine(admin, "count the quarantine", &statement, &condition).await?;
    let number = |column| found.first().map_or(0, |row| row.get::<_, i64>(column).cast_unsigned());
    Ok(Totals { events: number(0), aggregates: number(1), bytes: number(2) })
}

/// Counts parked and released rows by reason, stopping at 100,000.
pub async fn undelivered(admin: &Admin, slot: &str) -> Result<Undelivered, Error> {
    let mut condition = Condition::of_slot(slot);
    condition.in_states(UNDELIVERED);
    let limit = condition.add(i64::from(COUNT_MAX) + 1, Type::INT8);
    let statement = format!(
        "select s.state, s.reason, count(*) from (
           select q.state, q.reason from postrider.quarantine q where {} limit {limit}) s
         group by s.state, s.reason",
        condition.text()
    );
    let (what, parameters) = ("count the quarantine", condition.parameters());
    let found = admin.query_within(what, Operation::Operate, QUERY_TIMEOUT, &statement, &parameters).await?;
    let mut counted = Undelivered { parked: 0, released: 0, reasons: BTreeMap::new(), complete: true };
    for row in found {
        let (state, reason, events): (&str, String, i64) = (row.get(0), row.get(1), row.get(2));
        let events = events.cast_unsigned();
        *(if state == Parked.as_str() { &mut counted.parked } else { &mut counted.released }) += events;
        *counted.reasons.entry(reason).or_default() += events;
    }
    counted.complete = counted.parked + counted.released <= u64::from(COUNT_MAX);
    Ok(counted)
}

/// Runs a query that may scan the quarantine table.
pub async fn query_quarantine(
    admin: &Admin,
    what: &str,
    statement: &str,
    condition: &Condition,
) -> Result<Vec<Row>, Error> {
    admin.query_within(what, Operation::Operate, SCAN_TIMEOUT, statement, &condition.parameters()).await
}

/// An SQL expression that renders the row `q` as the JSON of a [`ParkedEvent`].
pub fn event_json(text_max: Option<u32>) -> String {
    let text = |column: &str| match text_max {
        Some(max) => format!(
            "'{column}', case when length(q.{column}) > {max} then left(q.{column}, {max}) || '...' \
             else q.{column} end"
        ),
        None => format!("'{column}', q.{column}"),
    };
    let time = |column: &str| {
        let utc = format!("q.{column} at time zone 'UTC'");
        format!("'{column}', to_char({utc}, 'YYYY-MM-DD\"T\"HH24:MI:SS.US\"Z\"')")
    };
    let texts = ["detail", "aggregate_type", "aggregate_id", "message_id", "event_type", "exchange"];
    let parts: Vec<String> = texts
        .into_iter()
        .chain(["routing_key", "changed_by"])
        .map(text)
        .chain(["committed_at", "parked_at", "changed_at"].map(time))
        .collect();
    // PostgreSQL 19 pads the second half of an LSN with zeros, which the header `postrider_position` does not have.
    let position = "regexp_replace(q.commit_lsn::text, '/0+(?=.)', '/') || '/' || q.index";
    format!(
        "json_build_object('position', {position}, 'state', q.state,
           'scope', q.scope, 'reason', q.reason, 'attempts', q.attempts, 'bytes', octet_length(q.body),
           {})::text",
        parts.join(", ")
    )
}

/// The error for a stored row that cannot be decoded.
pub fn unreadable(why: impl Display) -> Error {
    Error::outage("read the quarantine", why)
}

/// Reads the JSON text in this column.
pub fn document<'a, T: Deserialize<'a>>(row: &'a Row, column: usize) -> Result<T, Error> {
    serde_json::from_str(row.get(column)).map_err(|e| unreadable(format!("read the server's answer: {e}")))
}

/// Serializes a position as text.
mod position_text {
    use postrider_relay::Position;
    use serde::de::Error as _;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(position: &Position, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(position)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Position, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
    }
}
