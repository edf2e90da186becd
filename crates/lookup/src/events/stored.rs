//! Reads the rows of `postrider.quarantine`, in any state, for `find`, `erase` and `quarantine retry --remap`.

use postrider_postgres::quarantine::EVENT_OR_REPLAY_CANCELLED;
use postrider_postgres::quarantine::filter::Condition;
use postrider_postgres::quarantine::spellings::{aggregate_spellings, id_spellings};
use postrider_postgres::quarantine::view::{document, event_json, query_quarantine, unreadable};
use postrider_postgres::sql::position::position;
use postrider_postgres::sql::quote::text_array;
use postrider_postgres::sql::state::RowState::{Cancelled, Scheduled};
use postrider_postgres::sql::state::UNDELIVERED;
use postrider_postgres::{Admin, Error, Filter, ParkedEvent, literal};
use postrider_relay::quarantine::AggregateHash;
use postrider_relay::{AggregateKey, Position};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::{EventFilter, unix_us};

/// The SQL condition that the row `q` is the copy that a replay has made.
pub const IS_REPLAY: &str = "(q.replay_id is not null or q.headers::text like '%\"postrider_replay\"%')";

/// The SQL condition that the row `q` was erased. Release 0.2.0 recorded that only in `detail`.
pub const IS_ERASED: &str = "(q.cause is not distinct from 'erased' or q.detail = 'erased' and q.body is null and q.aggregate_id is null)";

/// The SQL condition that the application has cancelled the event of the row `q`, but only after its due time.
const IS_CANCELLED_LATE: &str = "(
  select bool_and(c.at >= q.due_at) from postrider.cancellation c where c.outbox_id = q.outbox_id and not c.reused) is true";

/// A row of the quarantine table.
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "each field is an independent fact about the row")]
pub struct StoredEvent {
    /// The state is `cancelled` as soon as a cancellation applies.
    pub event: ParkedEvent,
    /// The id of the event's outbox row.
    pub outbox_id: Option<String>,
    /// The hash of the event's aggregate.
    pub aggregate: Option<AggregateHash>,
    /// Whether the row is a copy that a replay made.
    pub is_replay: bool,
    /// Whether `erase` has removed the row's data.
    pub is_erased: bool,
    /// The application's cancellation came after the due time, so the event may have been sent before it was stored again.
    pub(crate) is_cancelled_late: bool,
    /// Whether the event has messages for additional routes.
    pub has_more_messages: bool,
    /// The column `cause`.
    pub cause: Option<String>,
    /// The commit time, in microseconds since the Unix epoch.
    pub committed_us: Option<i64>,
    /// The due time, in microseconds since the Unix epoch.
    pub due_us: Option<i64>,
}

impl EventFilter {
    /// An SQL condition on the quarantine row `q`. Times apply to the commit, or to a later due time.
    pub fn stored_condition(&self) -> String {
        let mut terms = vec!["true".to_owned()];
        if !self.ids.is_empty() {
            let ids = text_array(id_spellings(&self.ids));
            terms.push(format!("(q.message_id = any ({ids}) or q.outbox_id = any ({ids}))"));
        }
        if !self.aggregates.is_empty() {
            let one = |key: AggregateKey| {
                let (kind, id) = key.parts();
                // A replay to another exchange or to a queue has the aggregate type `NAME:TYPE`.
                let suffix = literal(&format!(":{kind}"));
                format!(
                    "q.aggregate_key = decode('{}', 'hex')
                     or q.aggregate_id = {} and right(q.aggregate_type, length({suffix})) = {suffix} and {IS_REPLAY}",
                    AggregateHash::of(&key).0.map(|byte| format!("{byte:02x}")).concat(),
                    literal(id)
                )
            };
            let keys = aggregate_spellings(&self.aggregates);
            terms.push(format!("({})", keys.map(one).collect::<Vec<_>>().join(" or ")));
        }
        if !self.types.is_empty() {
            terms.push(format!("q.event_type = any ({})", text_array(&self.types)));
        }
        terms.extend(self.time_terms("q.committed_at", Some("q.due_at")));
        terms.join(" and ")
    }
}

/// Returns the last `limit` rows of the slot that meet an SQL condition, in commit order.
pub async fn stored_events(
    admin: &Admin,
    slot: &str,
    term: &str,
    limit: u32,
) -> Result<Vec<StoredEvent>, Error> {
    let mut condition = Condition::of_slot(slot);
    condition.require(term);
    read_stored(admin, &condition, limit).await
}

/// Returns the rows at these positions.
pub async fn stored_events_at(
    admin: &Admin,
    slot: &str,
    positions: &[Position],
) -> Result<Vec<StoredEvent>, Error> {
    let mut condition = Condition::of_slot(slot);
    condition.at_positions(positions);
    read_stored(admin, &condition, u32::MAX).await
}

/// Returns the positions of the rows that a retry would send: those that match, and the rest of their aggregates.
pub async fn retried_positions(admin: &Admin, slot: &str, filter: &Filter) -> Result<Vec<Position>, Error> {
    let mut condition = Condition::of(slot, filter);
    condition.in_states(UNDELIVERED);
    let slot = condition.add(slot.to_owned(), Type::TEXT);
    let statement = format!(
        "with chosen as materialized (
           select q.commit_lsn, q.index, q.scope, q.aggregate_key from postrider.quarantine q where {})
         select commit_lsn, index from chosen
         union
         select q.commit_lsn, q.index from postrider.quarantine q
         where q.slot = {slot} and q.state in {UNDELIVERED} and q.scope = 'key'
           and (q.aggregate_key in (select aggregate_key from chosen where scope = 'key')) is true
         order by 1, 2",
        condition.text()
    );
    let rows = query_quarantine(admin, "list the quarantine", &statement, &condition).await?;
    rows.iter().map(|row| position(row, 0)).collect::<Result<_, _>>().map_err(unreadable)
}

async fn read_stored(admin: &Admin, condition: &Condition, limit: u32) -> Result<Vec<StoredEvent>, Error> {
    let statement = format!(
        "select {}, q.state = {Scheduled} and {EVENT_OR_REPLAY_CANCELLED}, coalesce(q.outbox_id, q.message_id), q.aggregate_key,
           {IS_REPLAY}, q.further is not null, q.cause, {}, {}, {IS_ERASED}, {IS_CANCELLED_LATE} as is_cancelled_late
         from postrider.quarantine q where {} order by q.commit_lsn desc, q.index desc limit {limit}",
        event_json(Some(1024)),
        unix_us("q.committed_at"),
        unix_us("q.due_at"),
        condition.text()
    );
    let read = |row: &Row| {
        let mut event: ParkedEvent = document(row, 0)?;
        if row.get(1) {
            Cancelled.as_str().clone_into(&mut event.state);
        }
        Ok(StoredEvent {
            event,
            outbox_id: row.get(2),
            aggregate: row.get::<_, Option<&[u8]>>(3).and_then(|key| key.try_into().ok()).map(AggregateHash),
            is_replay: row.get(4),
            is_erased: row.get(9),
            is_cancelled_late: row.get("is_cancelled_late"),
            has_more_messages: row.get(5),
            cause: row.get(6),
            committed_us: row.get(7),
            due_us: row.get(8),
        })
    };
    query_quarantine(admin, "search the quarantine", &statement, condition)
        .await?
        .iter()
        .rev()
        .map(read)
        .collect()
}
