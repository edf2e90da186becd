//! The table `postrider.consumer`, which records the consumers that a relay's configuration describes.
//!
//! The schema of a release before 0.14.0 lacks the table. It then has no records, and writing one fails.

use std::num::NonZeroU16;
use std::time::Duration;

use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::client::Parameter;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight::has_own_table;

const RECORDED: &str = r#"
select name, queue, exchange, bindings, partitions, has_inbox, started, holds_back,
  to_char(since at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"') as since
from postrider.consumer where slot = $1 order by name"#;

const RECORD: &str = "
insert into postrider.consumer as c (slot, name, queue, exchange, bindings, partitions, has_inbox) values ($1, $2, $3, $4, $5, $6, $7)
on conflict (slot, name) do update
set (queue, exchange, bindings, partitions, has_inbox) = ($3, $4, $5, $6, $7), holds_back = case when $7 then c.holds_back end";

const FOREIGN: &str = "
select slot, name, holds_back, (extract(epoch from complete_until) * 1000000)::bigint as until_us,
  greatest(ceil(extract(epoch from now() - complete_until)), 0)::bigint as age_s
from postrider.consumer where slot = any ($1) and has_inbox order by slot, name";

/// What the database records of a `[[consumer]]` section.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Description {
    /// The consumer's name in its inbox.
    pub name: String,
    /// Its queue, or the common part of its partitions' names.
    pub queue: String,
    /// The exchange to which the queue is bound, unless that is the relay's.
    pub exchange: Option<String>,
    /// The patterns with which it is bound.
    pub bindings: Vec<String>,
    /// The number of its partitions.
    pub partitions: Option<NonZeroU16>,
    /// Whether commands can read its inbox.
    pub has_inbox: bool,
}

/// A row of the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The section when it was last applied.
    pub description: Description,
    /// Its queue has been bound.
    pub is_started: bool,
    /// The time from which it must have every event, or `None` for all retained events.
    pub since: Option<String>,
    /// Why it held back the last attempt to prune, such as "lacks 3 old events".
    pub holds_back: Option<String>,
}

/// Returns the consumers of a relay in the order of their names.
pub async fn recorded(admin: &Admin, slot: &str) -> Result<Vec<Record>, Error> {
    if !has_own_table(admin, "consumer").await? {
        return Ok(Vec::new());
    }
    let record = |row: &Row| Record {
        description: Description {
            name: row.get("name"),
            queue: row.get("queue"),
            exchange: row.get("exchange"),
            bindings: row.get("bindings"),
            partitions: row
                .get::<_, Option<i32>>("partitions")
                .and_then(|count| NonZeroU16::new(count.try_into().ok()?)),
            has_inbox: row.get("has_inbox"),
        },
        is_started: row.get("started"),
        since: row.get("since"),
        holds_back: row.get("holds_back"),
    };
    Ok(admin
        .query("read the consumers", Operation::Relay, RECORDED, &[slot])
        .await?
        .iter()
        .map(record)
        .collect())
}

/// Fails if the schema is too old to record consumers.
pub async fn require_table(admin: &Admin) -> Result<(), Error> {
    if has_own_table(admin, "consumer").await? {
        return Ok(());
    }
    let problem = FatalProblem::new(
        Reason::Consumers,
        "the table postrider.consumer does not exist",
        "it records the consumers",
    );
    Err(problem.fix("postrider init").into())
}

/// Records a consumer, or its changed description.
pub async fn record(admin: &Admin, slot: &str, consumer: &Description) -> Result<(), Error> {
    require_table(admin).await?;
    let partitions = consumer.partitions.map(|count| i32::from(count.get()));
    let parameters: [Parameter<'_>; 7] = [
        (&slot, Type::TEXT),
        (&consumer.name, Type::TEXT),
        (&consumer.queue, Type::TEXT),
        (&consumer.exchange, Type::TEXT),
        (&consumer.bindings, Type::TEXT_ARRAY),
        (&partitions, Type::INT4),
        (&consumer.has_inbox, Type::BOOL),
    ];
    admin
        .query_within("record the consumer", Operation::Operate, QUERY_TIMEOUT, RECORD, &parameters)
        .await
        .map(drop)
}

/// Records that the queue of a [recorded](record) consumer is bound, and must have received every event after `since`.
pub async fn record_start(admin: &Admin, slot: &str, name: &str, since: Option<&str>) -> Result<(), Error> {
    let statement =
        "update postrider.consumer set started = true, since = $3::timestamptz where slot = $1 and name = $2";
    let parameters = [Some(slot), Some(name), since];
    admin
        .query_nullable("record the consumer's start", Operation::Operate, statement, &parameters)
        .await
        .map(drop)
}

/// Records that a [recorded](record) consumer has started with all retained events.
pub async fn record_history(admin: &Admin, slot: &str, name: &str) -> Result<(), Error> {
    record_start(admin, slot, name, None).await
}

/// Records why a consumer holds pruning back, or that it does not. A consumer that was never set up is recorded too.
pub async fn record_hold(
    admin: &Admin,
    slot: &str,
    consumer: &Description,
    reason: Option<&str>,
) -> Result<(), Error> {
    if !has_own_table(admin, "consumer").await? {
        return Ok(());
    }
    let records = recorded(admin, slot).await?;
    match records.iter().find(|record| record.description.name == consumer.name) {
        Some(record) if record.holds_back.as_deref() == reason => return Ok(()),
        Some(_) => {}
        None => record(admin, slot, consumer).await?,
    }
    let statement = "update postrider.consumer set holds_back = $3 where slot = $1 and name = $2";
    let parameters = [Some(slot), Some(&*consumer.name), reason];
    admin
        .query_nullable("record the consumer's check", Operation::Operate, statement, &parameters)
        .await
        .map(drop)
}

/// A consumer of another relay, whose inbox only that relay's configuration can reach.
pub struct Foreign {
    /// The name of its relay.
    pub slot: String,
    /// Its own name.
    pub name: String,
    /// The time before which it is known to have every event, in microseconds since the Unix epoch, and the age of that time.
    /// `None` if it has never been compared.
    pub complete_until: Option<(i64, Duration)>,
    /// See [`Record::holds_back`].
    pub holds_back: Option<String>,
}

/// Returns those consumers of the relays `slots` that have an inbox.
pub async fn foreign(admin: &Admin, slots: &[String]) -> Result<Vec<Foreign>, Error> {
    if slots.is_empty() || !has_own_table(admin, "consumer").await? {
        return Ok(Vec::new());
    }
    let (what, slots) = ("read the consumers of other relays", [(&slots as _, Type::TEXT_ARRAY)]);
    let rows = admin.query_within(what, Operation::Relay, QUERY_TIMEOUT, FOREIGN, &slots).await?;
    let consumer = |row: &Row| Foreign {
        slot: row.get("slot"),
        name: row.get("name"),
        complete_until: row
            .get::<_, Option<i64>>("until_us")
            .map(|until_us| (until_us, Duration::from_secs(row.get::<_, i64>("age_s").unsigned_abs()))),
        holds_back: row.get("holds_back"),
    };
    Ok(rows.iter().map(consumer).collect())
}

/// Records for other relays that a consumer has every event before a time, in microseconds since the Unix epoch.
pub async fn record_complete(admin: &Admin, slot: &str, name: &str, until_us: i64) -> Result<(), Error> {
    if !has_own_table(admin, "consumer").await? {
        return Ok(());
    }
    let statement = "update postrider.consumer set complete_until = timestamptz 'epoch' + $3::bigint * interval '1 microsecond'
        where slot = $1 and name = $2";
    admin
        .query(
            "record the consumer's check",
            Operation::Operate,
            statement,
            &[slot, name, &until_us.to_string()],
        )
        .await
        .map(drop)
}

/// Deletes the record of a consumer, and returns whether there was one.
pub async fn forget(admin: &Admin, slot: &str, name: &str) -> Result<bool, Error> {
    require_table(admin).await?;
    let statement = "delete from postrider.consumer where slot = $1 and name = $2 returning name";
    admin.exists("forget the consumer", Operation::Operate, statement, &[slot, name]).await
}
