//! What the server says about the things a relay stands on, in one round trip and cheap enough for
//! every second.
//!
//! The answer is one JSON document: a column that an older server does not have is simply absent
//! (PostgreSQL 14 to 18).

use std::time::Duration;

use postrider_relay::Lsn;
use serde::{Deserialize, Deserializer};

use crate::checkpoint::Checkpoint;
use crate::position::{lsn, lsn_or_zero};
use crate::preflight::cloud::{PROVIDER, Provider};
use crate::target::{RelayTarget, TableName, literal};

/// One answer: the server, the slot, the publication, the tables, and what is recorded of them.
#[derive(Clone, Debug, Deserialize)]
pub struct Inspection {
    /// The database.
    pub database: String,
    /// The setting `server_version`, such as `15.4 (Debian 15.4-1)`.
    pub server_version: String,
    /// The server is a standby: it takes no writes.
    pub in_recovery: bool,
    /// The setting `wal_level`.
    pub wal_level: String,
    /// The end of the WAL; 0/0 on a standby.
    #[serde(deserialize_with = "lsn_or_zero")]
    pub wal_lsn: Lsn,
    /// The setting `wal_sender_timeout`; None if it is off.
    #[serde(rename = "wal_sender_timeout_s", deserialize_with = "seconds")]
    pub wal_sender_timeout: Option<Duration>,
    /// The cluster's identity, decimal.
    pub system_identifier: String,
    /// The timeline that is written; None on a standby.
    pub timeline: Option<i32>,
    /// When all statistics were last reset, by `pg_stat_reset_shared` or by a crash.
    pub stats_epoch: Option<String>,
    /// The slot, if it exists.
    pub slot: Option<SlotFacts>,
    /// The publication, if it exists.
    pub publication: Option<PublicationFacts>,
    /// The outbox tables, in the subject's order.
    pub tables: Vec<TableFacts>,
    /// The row of `postrider.relay` for the slot.
    pub record: Option<RelayRow>,
    /// The table `postrider.relay` exists.
    #[serde(default)]
    pub schema: bool,
    /// The table `postrider.quarantine`, if it exists.
    pub quarantine: Option<QuarantineFacts>,
    /// Who asks.
    pub role: String,
    /// What is committed at this moment; None on a standby.
    pub mark: Option<Checkpoint>,
    /// Who runs the server, where `alter system` does not change its settings.
    pub provider: Option<Provider>,
}

/// A row of `pg_replication_slots`, and what other views say about the slot.
#[derive(Clone, Debug, Deserialize)]
pub struct SlotFacts {
    /// The output plugin; None for a physical slot.
    pub plugin: Option<String>,
    /// The database; None for a physical slot.
    pub database: Option<String>,
    /// Dropped at the end of the session that made it.
    pub temporary: bool,
    /// The process that uses it.
    pub active_pid: Option<i32>,
    /// The oldest WAL it keeps.
    #[serde(default, deserialize_with = "lsn")]
    pub restart_lsn: Option<Lsn>,
    /// What its consumer has confirmed.
    #[serde(default, deserialize_with = "lsn")]
    pub confirmed_flush_lsn: Option<Lsn>,
    /// `reserved`, `extended`, `unreserved` or `lost`.
    pub wal_status: Option<String>,
    /// Bytes of WAL until the slot may be lost; None where there is no limit.
    pub safe_wal_size: Option<i64>,
    /// PostgreSQL 16: invalidated by a conflict.
    #[serde(default)]
    pub conflicting: Option<bool>,
    /// PostgreSQL 17: why it is invalidated.
    #[serde(default)]
    pub invalidation_reason: Option<String>,
    /// PostgreSQL 17: kept up on standbys.
    #[serde(default)]
    pub failover: Option<bool>,
    /// PostgreSQL 17: it came from a primary that this server has replaced.
    #[serde(default)]
    pub synced: Option<bool>,
    /// How many transactions ago its `catalog_xmin` was.
    pub catalog_xmin_age: Option<i64>,
    /// Transactions decoded since the slot was created or the statistics were reset.
    pub decoded_txns: Option<i64>,
    /// When the slot's own statistics were reset by hand; None since it was created.
    pub stats_reset: Option<String>,
    /// How far its walsender has sent; None where it has none, and for a role without `pg_read_all_stats`.
    #[serde(default, deserialize_with = "lsn")]
    pub sent_lsn: Option<Lsn>,
}

/// A row of `pg_publication`.
#[derive(Clone, Debug, Deserialize)]
pub struct PublicationFacts {
    /// Its identity: another one after it was dropped and created again.
    pub oid: i64,
    /// How many transactions ago its row was last written.
    pub xmin_age: i64,
    /// It publishes inserts.
    pub insert: bool,
    /// It publishes the changes of partitions as those of their root.
    pub via_root: bool,
    /// It publishes stored generated columns; None before PostgreSQL 18, which is the first that can.
    #[serde(default)]
    pub generated: Option<bool>,
}

/// An outbox table.
#[derive(Clone, Debug, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts, each a column of the catalog")]
pub struct TableFacts {
    /// It exists, as an ordinary or partitioned table.
    pub exists: bool,
    /// It has partitions.
    pub partitioned: bool,
    /// Its rows are in the WAL (neither unlogged nor temporary).
    pub logged: bool,
    /// The publication covers it.
    pub covered: bool,
    /// The publication has a row filter or a column list on it.
    pub narrowed: bool,
    /// The names of its columns.
    #[serde(default)]
    pub columns: Vec<String>,
    /// Those that are generated and not published.
    #[serde(default)]
    pub unpublished: Vec<String>,
    /// Those that hold numbers, and so can hold no UUID.
    #[serde(default)]
    pub numbers: Vec<String>,
    /// Those that hold numbers of large objects.
    #[serde(default)]
    pub large_objects: Vec<String>,
    /// Where it does not exist: a table whose name differs only in its capital letters, as it is written.
    #[serde(default)]
    pub similar: Option<String>,
}

/// The table of what could not be delivered.
#[derive(Clone, Debug, Deserialize)]
pub struct QuarantineFacts {
    /// Who asks may read and write it as a relay does.
    pub granted: bool,
    /// It has the column for the messages of further routes.
    pub further: bool,
}

/// A row of `postrider.relay`: the identity of a slot, and where its last relay left it.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
pub struct RelayRow {
    /// The publication's oid when the slot was created.
    pub publication_oid: i64,
    /// The cluster's identity.
    pub system_identifier: String,
    /// The timeline when a relay last started.
    pub timeline: i32,
    /// Where the slot began.
    #[serde(deserialize_with = "lsn_or_zero")]
    pub slot_lsn: Lsn,
    /// Where the slot stood when its last relay drained; None while one runs, and after one was killed.
    #[serde(default, deserialize_with = "lsn")]
    pub watermark: Option<Lsn>,
    /// Transactions that were decoded for certain, in the statistics of `stats_epoch`.
    pub decoded_txns: i64,
    /// [`Inspection::stats_epoch`] when `decoded_txns` was written.
    pub stats_epoch: Option<String>,
    /// The table has the following columns: an earlier version made it without.
    #[serde(default)]
    pub marks: bool,
    /// Events of every transaction below it are delivered for certain.
    #[serde(default)]
    pub confirmed_xid: Option<String>,
    /// So are those that were committed before.
    #[serde(default)]
    pub confirmed_at: Option<String>,
    /// Rows of before the slot that are sent first, or None.
    #[serde(default)]
    pub existing_rows: Option<i64>,
    /// How many of them are.
    #[serde(default)]
    pub existing_sent: Option<i64>,
    /// Their place in the log.
    #[serde(default, deserialize_with = "lsn")]
    pub existing_lsn: Option<Lsn>,
    /// Events of transactions from here on may not have been delivered by an earlier slot.
    #[serde(default)]
    pub gap_from: Option<String>,
    /// Events of transactions from here on are this slot's.
    #[serde(default)]
    pub gap_to: Option<String>,
}

fn seconds<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Duration>, D::Error> {
    let seconds = f64::deserialize(deserializer)?;
    Ok((seconds > 0.0).then(|| Duration::from_secs_f64(seconds)))
}

/// The statement. `recorded`: `postrider.relay` exists.
///
/// The names stand in it as constants: the server plans a prepared statement without parameters once, but this one with
/// parameters each time, which takes it four times as long as all the rest.
pub(crate) fn statement(version: u32, recorded: bool, target: &RelayTarget) -> String {
    let (slot, publication) = (literal(target.slot()), literal(target.publication()));
    let names = |name: fn(&TableName) -> &str| {
        target.tables().iter().map(|table| literal(name(table))).collect::<Vec<_>>().join(", ")
    };
    let (schemas, tables) = (names(|table| &table.schema), names(|table| &table.table));
    let (by_schema, narrowed) = if version >= 15 {
        (
            "or exists (select from pg_publication_namespace n \
                        where n.pnpubid = p.oid and n.pnnspid = c.relnamespace)",
            "m.prqual is not null or m.prattrs is not null",
        )
    } else {
        ("", "false")
    };
    let record = if recorded {
        format!(
            "(select to_jsonb(r) || jsonb_build_object('marks', jsonb_exists(to_jsonb(r), 'confirmed_xid'))
    from postrider.relay r where r.slot = {slot}), 'schema', true"
        )
    } else {
        "null, 'schema', false".to_owned()
    };
    format!(
        "
select jsonb_build_object(
  'database', current_database(),
  'server_version', current_setting('server_version'),
  'in_recovery', pg_is_in_recovery(),
  'wal_level', current_setting('wal_level'),
  'wal_lsn', case when not pg_is_in_recovery() then pg_current_wal_lsn() end,
  'wal_sender_timeout_s', extract(epoch from current_setting('wal_sender_timeout')::interval),
  'system_identifier', (select system_identifier::text from pg_control_system()),
  'timeline', case when not pg_is_in_recovery()
    then ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::integer end,
  'stats_epoch', (select stats_reset from pg_stat_archiver),
  'slot', (
    select to_jsonb(s) || jsonb_build_object('catalog_xmin_age', age(s.catalog_xmin),
      'decoded_txns', t.total_txns, 'stats_reset', t.stats_reset, 'sent_lsn', w.sent_lsn)
    from pg_replication_slots s
    left join pg_stat_replication_slots t on t.slot_name = s.slot_name
    left join pg_stat_get_wal_senders() w on w.pid = s.active_pid
    where s.slot_name = {slot}),
  'publication', (
    select jsonb_build_object('oid', p.oid::bigint, 'xmin_age', age(p.xmin),
      'insert', p.pubinsert, 'via_root', p.pubviaroot, 'generated', to_jsonb(p) ->> 'pubgencols' = 's')
    from pg_publication p where p.pubname = {publication}),
  'tables', (
    select jsonb_agg(jsonb_build_object(
      'exists', c.oid is not null,
      'partitioned', coalesce(c.relkind = 'p', false),
      'logged', coalesce(c.relpersistence = 'p', false),
      'covered', coalesce(p.puballtables or m.oid is not null or (c.relispartition and exists (
          select from pg_partition_ancestors(c.oid) a
          join pg_publication_rel r on r.prrelid = a.relid and r.prpubid = p.oid)) {by_schema}, false),
      'narrowed', {narrowed},
      'columns', (select coalesce(jsonb_agg(a.attname), '[]') from pg_attribute a
        where a.attrelid = c.oid and a.attnum > 0 and not a.attisdropped),
      'numbers', (select coalesce(jsonb_agg(a.attname), '[]') from pg_attribute a
        where a.attrelid = c.oid and a.attnum > 0
        and (select y.typcategory from pg_type y where y.oid = a.atttypid) = 'N'),
      'large_objects', (select coalesce(jsonb_agg(a.attname), '[]') from pg_attribute a
        where a.attrelid = c.oid and a.attnum > 0
        and 'oid'::regtype in (a.atttypid, (select y.typbasetype from pg_type y where y.oid = a.atttypid))),
      'similar', case when c.oid is null then (
        select format('%I.%I', sn.nspname, sc.relname) from pg_class sc join pg_namespace sn on sn.oid = sc.relnamespace
        where lower(sc.relname) = lower(t.name) and sc.relkind in ('r', 'p') and has_schema_privilege(sn.oid, 'usage')
        order by sn.nspname = t.schema desc, sn.nspname, sc.relname limit 1) end,
      'unpublished', (select coalesce(jsonb_agg(a.attname), '[]') from pg_attribute a
        where a.attrelid = c.oid and a.attnum > 0 and a.attgenerated <> ''
        and (a.attgenerated <> 's' or to_jsonb(p) ->> 'pubgencols' is distinct from 's'))) order by t.at)
    from unnest(array[{schemas}]::text[], array[{tables}]::text[]) with ordinality as t(schema, name, at)
    left join pg_namespace ns on ns.nspname = t.schema
    left join pg_class c on c.relnamespace = ns.oid and c.relname = t.name and c.relkind in ('r', 'p')
    left join pg_publication p on p.pubname = {publication}
    left join pg_publication_rel m on m.prpubid = p.oid and m.prrelid = c.oid),
  'quarantine', (
    select jsonb_build_object('further', exists (select from pg_attribute a
        where a.attrelid = c.oid and a.attname = 'further'), 'granted', has_schema_privilege(c.relnamespace, 'usage')
      and has_table_privilege(c.oid, 'select') and has_table_privilege(c.oid, 'insert')
      and has_table_privilege(c.oid, 'update'))
    from pg_namespace n
    join pg_class c on c.relnamespace = n.oid and c.relname = 'quarantine' and c.relkind in ('r', 'p')
    where n.nspname = 'postrider'),
  'role', current_user,
  'provider', {PROVIDER},
  'mark', case when not pg_is_in_recovery() then jsonb_build_object(
    'xid', pg_snapshot_xmin(pg_current_snapshot())::text, 'at', now(), 'wal_lsn', pg_current_wal_insert_lsn()) end,
  'record', {record})::text"
    )
}
