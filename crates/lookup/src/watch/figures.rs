//! Reads one consumer's figures from its inbox. It needs no privilege on a payload, an id or an error.

use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::{Admin, Error};
use serde::{Deserialize, Serialize};

const WHAT: &str = "read the inbox";
const FIGURES: &str = include_str!("figures.sql");
const LIMITS: &str = "select messages, bytes from postrider.inbox_limits($1)";

/// The rows that one scan of an index may return.
const ROWS_MAX: &str = "1000";

/// A locked or slow inbox soon frees the connection. Outdated statistics must not turn a short scan into one of the whole table.
const SETTINGS: &str = "set local lock_timeout = '1s'; set local statement_timeout = '4s'; \
    set local enable_seqscan = off; set local enable_bitmapscan = off; set local enable_sort = off";

/// A number of messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Count {
    pub messages: u64,
    pub precision: Precision,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Precision {
    #[default]
    Exact,
    AtLeast,
    Estimated,
}

impl Count {
    /// Returns `None` if no message was found, although there may be some.
    pub fn known(self) -> Option<u64> {
        (self.messages > 0 || self.precision == Precision::Exact).then_some(self.messages)
    }
}

/// How much a consumer may defer.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Limit {
    pub messages: u64,
    pub bytes: u64,
}

/// What an inbox says about one consumer. The times are in seconds, by the clock of its database.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Figures {
    /// The name of the inbox's database.
    pub database: String,
    /// `None` if the inbox has no record of a handled message.
    pub last_handled_s: Option<u64>,
    pub deferred: Count,
    /// It has the precision of `deferred`.
    pub deferred_bytes: u64,
    pub stopped: Count,
    /// The messages that the application's own SQL has counted as failed.
    pub failed: Count,
    /// The age of the oldest deferred message, if there is one.
    pub oldest_s: Option<u64>,
    /// How late the earliest retry is, or `None` if that is unknown.
    pub overdue_s: Option<u64>,
    /// `None` if the login may not read it.
    pub limit: Option<Limit>,
    /// For how long the oldest open transaction of any handler in the database has been observed, or `None` if that is unknown.
    pub longest_attempt_s: Option<u64>,
}

/// Also returns the open transactions of the handlers in the database. Close the connection after an error.
pub(super) async fn read(inbox: &Admin, consumer: &str) -> Result<(Figures, Vec<String>), Error> {
    inbox.begin(WHAT).await?;
    inbox.batch(WHAT, Operation::ReadInbox, SETTINGS).await?;
    let row = inbox.query(WHAT, Operation::ReadInbox, FIGURES, &[consumer, ROWS_MAX]).await?.remove(0);
    let mut limit = None;
    if row.get("may_read_limits") {
        let row = inbox.query(WHAT, Operation::CallInbox, LIMITS, &[consumer]).await?.remove(0);
        let [messages, bytes] = ["messages", "bytes"].map(|name| row.get::<_, i64>(name).unsigned_abs());
        limit = Some(Limit { messages, bytes });
    }
    inbox.end(WHAT, "rollback").await?;

    // A time can lie in the future.
    let number = |name: &str| row.get::<_, Option<i64>>(name).map(|number| number.max(0).unsigned_abs());
    let count = |name: &str, is_complete: &str, otherwise: Precision| Count {
        messages: number(name).unwrap_or_default(),
        precision: if row.get(is_complete) { Precision::Exact } else { otherwise },
    };
    let is_complete: bool = row.get("is_complete");
    let figures = Figures {
        database: row.get("database"),
        last_handled_s: number("last_handled_s"),
        deferred: count("deferred", "is_complete", Precision::Estimated),
        deferred_bytes: number("bytes").unwrap_or_default(),
        stopped: count("stopped", "is_stopped_complete", Precision::AtLeast),
        failed: count("failed", "is_failed_complete", Precision::AtLeast),
        oldest_s: number("oldest_s"),
        overdue_s: number("overdue_s").filter(|late| *late > 0).or(is_complete.then_some(0)),
        limit,
        longest_attempt_s: None,
    };
    Ok((figures, row.get("attempts")))
}
