//! The table `postrider.consumer`, which records the consumers that a relay's configuration describes.
//!
//! The schema of a release before 0.14.0 lacks the table. It then has no records. That of 0.14.0 lacks the columns `patterns`
//! and `binding_owner`, so its records can be read but not saved.

mod record;

use std::num::NonZeroU16;
use std::time::Duration;

use tokio_postgres::Row;
use tokio_postgres::types::Type;

use self::record::Summary;
pub use self::record::{Description, Owed, Record, State};
use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::client::Parameter;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight::has_own_table;

/// A value for [`Record::owner`] of the relay $1. Databases on different servers often have the same name.
const NEW_OWNER: &str = "concat_ws('/', current_database(), $1::text, left(gen_random_uuid()::text, 8))";

const INSERT: &str = "
insert into postrider.consumer (slot, name, queue, exchange, bindings, partitions, has_inbox) values ($1, $2, $3, $4, $5, $6, $7)
on conflict do nothing";

const SAVE: &str = "
insert into postrider.consumer as c (slot, name, queue, exchange, bindings, partitions, has_inbox, started, since, patterns, binding_owner)
values ($1, $2, $3, $4, $5, $6, $7, $8, timestamptz 'epoch' + $9 * interval '1 microsecond', $10::jsonb, $11)
on conflict (slot, name) do update
set (queue, exchange, bindings, partitions, has_inbox, started, since, patterns, binding_owner)
  = ($3, $4, $5, $6, $7, $8, excluded.since, excluded.patterns, $11), holds_back = case when $7 then c.holds_back end";

const FOREIGN: &str = "
select slot, name, holds_back, (extract(epoch from complete_until) * 1000000)::bigint as until_us,
  greatest(ceil(extract(epoch from now() - complete_until)), 0)::bigint as age_s
from postrider.consumer where slot = any ($1) and has_inbox order by slot, name";

/// Returns the consumers of a relay in the order of their names.
pub async fn recorded(admin: &Admin, slot: &str) -> Result<Vec<Record>, Error> {
    if !has_own_table(admin, "consumer").await? {
        return Ok(Vec::new());
    }
    let statement = format!(
        "select name, queue, exchange, bindings, partitions, has_inbox, started, holds_back,
           case when isfinite(since) then (extract(epoch from since) * 1000000)::bigint end as since_us,
           coalesce(to_jsonb(c) ->> 'patterns', '[]') as patterns, coalesce(to_jsonb(c) ->> 'binding_owner', {NEW_OWNER}) as owner
         from postrider.consumer c where slot = $1 order by name"
    );
    admin
        .query("read the consumers", Operation::Relay, &statement, &[slot])
        .await?
        .iter()
        .map(parse)
        .collect()
}

fn parse(row: &Row) -> Result<Record, Error> {
    let name: String = row.get("name");
    let patterns = serde_json::from_str(row.get("patterns")).map_err(|error| {
        let what = format!("the record of the consumer {name:?} cannot be read: {error}");
        FatalProblem::new(Reason::Consumers, what, "a later release may have written it; use that release")
    })?;
    let description = Description {
        name,
        queue: row.get("queue"),
        exchange: row.get("exchange"),
        bindings: row.get("bindings"),
        partitions: row
            .get::<_, Option<i32>>("partitions")
            .and_then(|count| NonZeroU16::new(count.try_into().ok()?)),
        has_inbox: row.get("has_inbox"),
    };
    let mut record =
        Record { description, patterns, owner: row.get("owner"), holds_back: row.get("holds_back") };
    record.merge(Summary { is_started: row.get("started"), since_us: row.get("since_us") });
    Ok(record)
}

/// Returns the record of the section's consumer, or a new one without patterns that has not been saved.
pub async fn load(admin: &Admin, slot: &str, section: &Description) -> Result<Record, Error> {
    let records = recorded(admin, slot).await?;
    if let Some(record) = records.into_iter().find(|record| record.description.name == section.name) {
        return Ok(record);
    }
    let rows =
        admin.query("read the consumers", Operation::Relay, &format!("select {NEW_OWNER}"), &[slot]).await?;
    Ok(Record { description: section.clone(), patterns: Vec::new(), owner: rows[0].get(0), holds_back: None })
}

/// Returns the consumers whose queues only release 0.14.0 has bound. Their bindings have no [owner](Record::owner) yet.
pub async fn without_owner(admin: &Admin, slot: &str) -> Result<Vec<String>, Error> {
    let statement =
        "select name from postrider.consumer where slot = $1 and started and binding_owner is null";
    let rows = admin.query("read the consumers", Operation::Relay, statement, &[slot]).await?;
    Ok(rows.iter().map(|row| row.get("name")).collect())
}

async fn has_column(admin: &Admin, name: &str) -> Result<bool, Error> {
    let statement = "select from pg_attribute join pg_class c on c.oid = attrelid
        where c.relnamespace = to_regnamespace('postrider') and c.relname = 'consumer' and attname = $1::text";
    admin.exists("read the consumers", Operation::Relay, statement, &[name]).await
}

/// Fails if the schema is too old to save a record.
pub async fn require_table(admin: &Admin) -> Result<(), Error> {
    if has_column(admin, "patterns").await? {
        return Ok(());
    }
    let what = "the table postrider.consumer is missing or outdated";
    Err(FatalProblem::new(Reason::Consumers, what, "it records the consumers").fix("postrider init").into())
}

/// Keeps other commands from changing the consumers of these queues, until the returned connection is dropped. Returns `None`
/// if one is doing so.
pub async fn lock(admin: &Admin, queues: &[&str]) -> Result<Option<Admin>, Error> {
    let (what, holder) = ("lock the consumers", admin.second_connection().await?);
    // A pooler keeps the session for this client only while a transaction is open.
    holder.begin(what).await?;
    let statement =
        "select where pg_try_advisory_xact_lock(hashtextextended('postrider consumers start ' || $1, 0))";
    for queue in queues {
        if !holder.exists(what, Operation::Operate, statement, &[queue]).await? {
            return Ok(None);
        }
    }
    // An open portal would keep its snapshot, and so hold back vacuum.
    holder.batch(what, Operation::Operate, "select").await?;
    holder.start_heartbeat();
    Ok(Some(holder))
}

/// Writes a record in one statement. The caller holds the [`lock`].
pub async fn save(admin: &Admin, slot: &str, record: &Record) -> Result<(), Error> {
    let (Summary { is_started, since_us }, patterns) =
        (record.summary(), serde_json::json!(record.patterns).to_string());
    let more: [Parameter<'_>; 4] = [
        (&is_started, Type::BOOL),
        (&since_us, Type::INT8),
        (&patterns, Type::TEXT),
        (&record.owner, Type::TEXT),
    ];
    write(admin, SAVE, slot, &record.description, &more).await
}

/// The statement gets the slot and the description as $1 to $7, followed by `more`.
async fn write(
    admin: &Admin,
    statement: &str,
    slot: &str,
    consumer: &Description,
    more: &[Parameter<'_>],
) -> Result<(), Error> {
    let partitions = consumer.partitions.map(|count| i32::from(count.get()));
    let mut parameters: Vec<Parameter<'_>> = vec![
        (&slot, Type::TEXT),
        (&consumer.name, Type::TEXT),
        (&consumer.queue, Type::TEXT),
        (&consumer.exchange, Type::TEXT),
        (&consumer.bindings, Type::TEXT_ARRAY),
        (&partitions, Type::INT4),
        (&consumer.has_inbox, Type::BOOL),
    ];
    parameters.extend_from_slice(more);
    admin
        .query_within("record the consumer", Operation::Operate, QUERY_TIMEOUT, statement, &parameters)
        .await
        .map(drop)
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
        None => write(admin, INSERT, slot, consumer, &[]).await?,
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

/// Records when a consumer handled the last of the events that are about to be pruned, in microseconds since the Unix epoch. A
/// backup of its database from before that time lacks an event that cannot be sent again.
pub async fn record_handled(admin: &Admin, slot: &str, name: &str, until_us: i64) -> Result<(), Error> {
    if !has_column(admin, "handled_until").await? {
        return Ok(());
    }
    let statement = "update postrider.consumer
        set handled_until = greatest(handled_until, timestamptz 'epoch' + $3::bigint * interval '1 microsecond')
        where slot = $1 and name = $2";
    let parameters = [slot, name, &until_us.to_string()];
    admin.query("record the consumer's check", Operation::Operate, statement, &parameters).await.map(drop)
}

/// Replaces the time that [`record_handled`] has stored by an earlier one, because the inbox no longer has that completion.
pub async fn rewind_handled(admin: &Admin, slot: &str, name: &str, until_us: i64) -> Result<(), Error> {
    let statement = "update postrider.consumer set handled_until = timestamptz 'epoch' + $3::bigint * interval '1 microsecond'
        where slot = $1 and name = $2";
    let parameters = [slot, name, &until_us.to_string()];
    admin.query("record the consumer's check", Operation::Operate, statement, &parameters).await.map(drop)
}

/// Returns the time that [`record_handled`] has stored.
pub async fn handled_until(admin: &Admin, slot: &str, name: &str) -> Result<Option<i64>, Error> {
    let statement = "select (extract(epoch from handled_until) * 1000000)::bigint from postrider.consumer
        where slot = $1 and name = $2";
    let rows = admin.query("read the consumers", Operation::Relay, statement, &[slot, name]).await?;
    Ok(rows.first().and_then(|row| row.get(0)))
}

/// Deletes the record of a consumer.
pub async fn forget(admin: &Admin, slot: &str, name: &str) -> Result<(), Error> {
    let statement = "delete from postrider.consumer where slot = $1 and name = $2";
    admin.query("forget the consumer", Operation::Operate, statement, &[slot, name]).await.map(drop)
}

/// Gives a record a name that no other has.
pub async fn rename(admin: &Admin, slot: &str, name: &str, new_name: &str) -> Result<(), Error> {
    let statement = "update postrider.consumer set name = $3 where slot = $1 and name = $2";
    admin.query("rename the consumer", Operation::Operate, statement, &[slot, name, new_name]).await.map(drop)
}
