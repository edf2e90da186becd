//! Looks up many message ids in one consumer's inbox, for `postrider verify`.

pub mod access;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use postrider_postgres::connect::client::{Parameter, text_parameters};
use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::prune::inbox::query_by_index;
use postrider_postgres::{Admin, Error};
use postrider_terminal::table::quoted_list;
use tokio_postgres::types::Type;

use self::access::{may_exist, with_discard_kind, with_select_grant};
use crate::events::unix_us;

const WHAT: &str = "read the inbox";

/// The size of a table needs no privilege, and shows that no consumer has a window of its own. Neither do the defaults of
/// its columns, whose sum is the window of all other consumers.
const WINDOW_ACCESS: &str = "
select pg_relation_size(t) = 0 as is_empty, has_table_privilege(t, 'select') as is_readable,
  (select (extract(epoch from sum(split_part(pg_get_expr(adbin, adrelid), chr(39), 2)::interval)) * 1000000)::bigint
   from pg_attrdef where adrelid = t) as window_us
from to_regclass('postrider.inbox_window') t where t is not null";
const WINDOW: &str =
    "select (extract(epoch from redelivery + resubmission + replay) * 1000000)::bigint as window_us
    from postrider.inbox_window where consumer = $1";

/// What an inbox has of a message. If several sources have used its id, the greatest state counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum InboxState {
    /// An attempt has begun, or an operator has allowed another.
    Begun,
    /// Its last attempt has failed.
    Failed,
    /// It is in `postrider.inbox_deferred`.
    Deferred,
    /// It was handled, or an operator has discarded it.
    Completed,
    /// It is stopped in `postrider.inbox_deferred`, because another message has its id.
    Mismatch,
}

/// The inbox's record of a message id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct InboxTrace {
    /// How far the message has come.
    pub state: InboxState,
    /// When it was completed, in microseconds since the Unix epoch.
    pub completed_us: Option<i64>,
    /// The hash of its content. It is `None` if the record stands for any content.
    pub sha256: Option<[u8; 32]>,
    /// False if the message has never arrived, and an operator has recorded it with `inbox discard --remember`.
    pub is_received: bool,
}

/// The sources under which an inbox has rows of one consumer. Both are empty if it has never seen the consumer.
#[derive(Debug, Default)]
pub struct InboxSources {
    /// The sources from which the consumer has received messages, each with up to two of their ids.
    pub received: BTreeMap<String, Vec<String>>,
    /// The sources that have only records of `inbox discard --remember`. An operator may have mistyped them.
    pub only_remembered: BTreeSet<String>,
}

impl InboxSources {
    /// Whether the inbox has any row under this source.
    pub fn contains(&self, source: &str) -> bool {
        self.received.contains_key(source) || self.only_remembered.contains(source)
    }
}

/// The completed rows that pruning cannot have deleted. The times are in microseconds since the Unix epoch.
#[derive(Clone, Copy, Debug)]
pub struct Retained {
    /// The oldest completion. Pruning deletes the rows in the order of their completion.
    pub oldest_us: i64,
    /// The start of the duplicate window, which pruning does not enter.
    pub window_from_us: i64,
}

/// Returns the first consumers that have a row in the inbox, in the order of their names.
pub(crate) async fn inbox_consumers(admin: &Admin) -> Result<Vec<String>, Error> {
    let statement = include_str!("inbox/consumers.sql");
    let rows = query_by_index(admin, WHAT, Operation::ReadInbox, statement, &[]).await?;
    Ok(rows.iter().map(|row| row.get("name")).collect())
}

/// Returns the sources of a consumer's rows and deferred messages.
pub async fn inbox_sources(admin: &Admin, consumer: &str) -> Result<InboxSources, Error> {
    let (operation, consumer) = (Operation::ReadInbox, [consumer]);
    let mut sources = InboxSources::default();
    let statement = with_discard_kind(admin, include_str!("inbox/sources.sql")).await?;
    for row in query_by_index(admin, WHAT, operation, &statement, &text_parameters(&consumer)).await? {
        match row.get::<_, Option<String>>("lowest_id") {
            Some(lowest) => {
                drop(sources.received.insert(row.get("name"), vec![lowest, row.get("highest_id")]));
            }
            None => drop(sources.only_remembered.insert(row.get("name"))),
        }
    }
    if may_exist(admin).await? {
        let statement = "select distinct source as name from postrider.inbox_deferred where consumer = $1";
        let deferred = query_by_index(admin, WHAT, operation, statement, &text_parameters(&consumer)).await;
        for row in deferred.map_err(|error| with_select_grant(error, admin))? {
            let name: String = row.get("name");
            sources.only_remembered.remove(&name);
            sources.received.entry(name).or_default();
        }
    }
    Ok(sources)
}

/// The inbox of one consumer.
pub struct InboxLookup<'a> {
    admin: &'a Admin,
    consumer: &'a str,
    sources: Vec<String>,
    /// Pruning keeps at least this period before the latest completion. `None` if the role may not read it.
    window_us: Option<i64>,
    /// The statement that reads the rows of some message ids.
    by_ids: String,
}

impl<'a> InboxLookup<'a> {
    /// Prepares to look for the messages from these sources. The inbox must exist.
    pub async fn open(admin: &'a Admin, consumer: &'a str, sources: Vec<String>) -> Result<Self, Error> {
        let operation = Operation::ReadInbox;
        let window_us = match admin.query(WHAT, operation, WINDOW_ACCESS, &[]).await?.first() {
            Some(access) if access.get("is_readable") => {
                let own = admin.query(WHAT, operation, WINDOW, &[consumer]).await?;
                own.first().unwrap_or(access).get("window_us")
            }
            Some(access) if access.get("is_empty") => access.get("window_us"),
            _ => None,
        };
        let by_ids = with_discard_kind(admin, include_str!("inbox/by_ids.sql")).await?;
        Ok(Self { admin, consumer, sources, window_us, by_ids })
    }

    /// The sources under which an id is looked up.
    pub fn sources(&self) -> &[String] {
        &self.sources
    }

    /// Measures how many microseconds the inbox's clock is ahead of or behind that of another server, including a round trip.
    pub(crate) async fn clock_skew_us(&self, other: &Admin) -> Result<i64, Error> {
        let statement = format!("select {}", unix_us("clock_timestamp()"));
        let now_us = async |admin: &Admin| {
            let rows = admin.query("read the time", Operation::ReadInbox, &statement, &[]).await?;
            Ok::<i64, Error>(rows[0].get(0))
        };
        Ok((now_us(self.admin).await? - now_us(other).await?).abs())
    }

    /// Returns the records of those message ids that the inbox has.
    pub async fn traces(&self, ids: &[&str]) -> Result<HashMap<String, InboxTrace>, Error> {
        let mut traces = HashMap::new();
        if ids.is_empty() {
            return Ok(traces);
        }
        let mut add = |id: String, trace: InboxTrace| {
            let known = traces.entry(id).or_insert(trace);
            *known = trace.max(*known);
        };
        let parameters: [Parameter<'_>; 3] =
            [(&self.consumer, Type::TEXT), (&ids, Type::TEXT_ARRAY), (&self.sources, Type::TEXT_ARRAY)];
        let query =
            |statement| query_by_index(self.admin, WHAT, Operation::ReadInbox, statement, &parameters);
        // A deferred message is deleted only after its row is completed, so in this order one of the two is found.
        if may_exist(self.admin).await? {
            let rows = query(include_str!("inbox/deferred.sql")).await;
            for row in rows.map_err(|error| with_select_grant(error, self.admin))? {
                let state = if row.get("is_mismatch") { InboxState::Mismatch } else { InboxState::Deferred };
                add(
                    row.get("message_id"),
                    InboxTrace { state, completed_us: None, sha256: None, is_received: true },
                );
            }
        }
        for row in query(&self.by_ids).await? {
            let state = match row.get("status") {
                "completed" => InboxState::Completed,
                "failed" => InboxState::Failed,
                _ => InboxState::Begun,
            };
            let sha256 = row.get::<_, Option<&[u8]>>("sha256").and_then(|hash| hash.try_into().ok());
            let (completed_us, is_received) = (row.get("completed_us"), row.get("is_received"));
            add(row.get("message_id"), InboxTrace { state, completed_us, sha256, is_received });
        }
        Ok(traces)
    }

    /// Whether the consumer's duplicate window could be read. Otherwise [`Self::retained`] assumes that it is zero.
    pub fn knows_window(&self) -> bool {
        self.window_us.is_some()
    }

    /// Returns `None` if the consumer has completed nothing, because pruning always leaves a row. Call this after
    /// [`Self::traces`], because pruning may be running.
    pub async fn retained(&self) -> Result<Option<Retained>, Error> {
        let (statement, consumer) = (include_str!("inbox/completions.sql"), [self.consumer]);
        let rows =
            query_by_index(self.admin, WHAT, Operation::ReadInbox, statement, &text_parameters(&consumer))
                .await?;
        Ok(rows.first().map(|row| Retained {
            oldest_us: row.get("oldest_us"),
            window_from_us: row.get::<_, i64>("newest_us") - self.window_us.unwrap_or(0),
        }))
    }
}

/// Returns the time of the consumer's latest completion up to `until_us`. Both are in microseconds since the Unix epoch.
pub async fn last_completion(
    admin: &Admin,
    consumer: &str,
    until_us: Option<i64>,
) -> Result<Option<i64>, Error> {
    let statement = "select (extract(epoch from completed_at) * 1000000)::bigint from postrider.inbox
        where consumer = $1 and status = 'completed'
          and completed_at <= coalesce(timestamptz 'epoch' + $2 * interval '1 microsecond', 'infinity')
        order by completed_at desc limit 1";
    let parameters: [Parameter<'_>; 2] = [(&consumer, Type::TEXT), (&until_us, Type::INT8)];
    let rows = query_by_index(admin, WHAT, Operation::ReadInbox, statement, &parameters).await?;
    Ok(rows.first().map(|row| row.get(0)))
}

/// Says that the inbox does not know this consumer, and which ones it knows.
pub async fn unknown_consumer(admin: &Admin, consumer: &str) -> Result<String, Error> {
    let known = inbox_consumers(admin).await?;
    let others =
        if known.is_empty() { String::new() } else { format!(" (it knows {})", quoted_list(&known)) };
    Ok(format!("the inbox has never seen the consumer {consumer:?}{others}"))
}

/// The `last_error` of a completed row after `inbox discard --remember`, by which `verify` knows of the operator's decision.
/// `postrider.inbox_discard_kind` has the same text.
pub const OTHERS_DISCARDED: &str = "an operator has discarded any other message with this id";
