//! The query that reads the state of the server, slot, publication and tables. It takes one round trip and is
//! cheap enough to run every second.
//!
//! The result is one JSON document, so that columns which only some versions of PostgreSQL have can be
//! absent.

use std::time::Duration;

use postrider_relay::Lsn;
use serde::{Deserialize, Deserializer};

use crate::connect::admin::Admin;
use crate::error::Error;
use crate::preflight::cloud::{PROVIDER, Provider};
use crate::preflight::coverage::{self, Coverage, PollerFacts};
use crate::preflight::schema_version::{HAS_COVERAGE, is_supported_sql};
use crate::preflight::source_kind::Source;
use crate::preflight::standbys::{STANDBYS, StandbyFacts};
use crate::sql::checkpoint::Checkpoint;
use crate::sql::position::{lsn, lsn_or_zero};
use crate::sql::quote::literal;
use crate::sql::target::RelayTarget;

/// An SQL expression for the position that a running or killed relay last stored for the row `r`.
///
/// Releases 0.2 and 0.3 stored it in `acknowledged_lsn`, where it stays until the next relay starts. That value is valid only
/// while `delivered_lsn` is one byte lower.
pub(super) const ACKNOWLEDGED: &str =
    "case when r.acknowledged_lsn = r.delivered_lsn + 1 then r.acknowledged_lsn
    when r.source = 'wal' then postrider.stored_position(r.slot) end";

/// The state of the server, slot, publication and tables at one moment.
#[derive(Clone, Debug, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts, each a key of the query")]
pub struct Inspection {
    /// The database.
    pub database: String,
    /// The setting `server_version`, such as `15.4 (Debian 15.4-1)`.
    pub server_version: String,
    /// Whether the server is a standby.
    pub in_recovery: bool,
    /// The setting `wal_level`.
    pub wal_level: String,
    /// The end of the WAL; 0/0 on a standby or without logical decoding.
    #[serde(deserialize_with = "lsn_or_zero")]
    pub wal_lsn: Lsn,
    /// The setting `wal_sender_timeout`; None if it is off.
    #[serde(rename = "wal_sender_timeout_s", deserialize_with = "seconds")]
    pub wal_sender_timeout: Option<Duration>,
    /// The cluster's system identifier, in decimal.
    pub system_identifier: String,
    /// The current timeline; None on a standby.
    pub timeline: Option<i32>,
    /// When all statistics were last reset, by `pg_stat_reset_shared` or by a crash.
    pub(crate) stats_epoch: Option<String>,
    /// The slot, if it exists.
    pub slot: Option<SlotFacts>,
    /// The publication, if it exists.
    pub publication: Option<PublicationFacts>,
    /// The outbox tables, in the order of [`RelayTarget::tables`].
    pub tables: Vec<TableFacts>,
    /// The row of `postrider.relay` for the slot.
    pub record: Option<RelayRow>,
    /// The table `postrider.relay` exists.
    #[serde(default)]
    pub schema: bool,
    /// The table `postrider.quarantine`, if it exists.
    pub quarantine: Option<QuarantineFacts>,
    /// The current role.
    pub role: String,
    /// A candidate checkpoint for this moment; None on a standby.
    pub checkpoint: Option<Checkpoint>,
    /// The cloud provider, if this is a managed server.
    pub provider: Option<Provider>,
    /// Whether the schema is complete and recent enough for this release. Otherwise [`Self::check`] fails.
    pub(crate) is_supported: bool,
    /// Whether `sql/coverage.sql` is installed, in any version.
    pub(super) has_coverage: bool,
    /// An opaque value that changes whenever the coverage may have changed.
    pub(crate) coverage_version: Option<String>,
    /// The coverage of the outbox tables, if that file is installed and the slot is recorded.
    #[serde(skip)]
    pub coverage: Option<Coverage>,
    /// The settings for physical standbys that affect the relay.
    #[serde(default)]
    pub standbys: StandbyFacts,
}

impl Inspection {
    /// The state of the polling source, if the relay uses it. [`Self::slot`] and [`Self::publication`] are then `None`.
    pub fn poller(&self) -> Option<&PollerFacts> {
        self.coverage.as_ref()?.poller.as_deref()
    }

    /// The slot's acknowledged position.
    pub(crate) fn slot_position(&self) -> Option<Lsn> {
        self.slot.as_ref()?.confirmed_flush_lsn
    }

    /// The pid of the process that is using the slot.
    pub fn slot_holder(&self) -> Option<i32> {
        self.slot.as_ref()?.active_pid
    }

    /// Whether a relay is reading this database. A slot of that name in another database of the server does not count.
    pub fn has_running_relay(&self) -> bool {
        let is_read = |slot: &SlotFacts| slot.is_ours(&self.database) && slot.active_pid.is_some();
        self.poller().map_or(self.slot.as_ref().is_some_and(is_read), |poller| poller.leased)
    }

    /// The source that the database records. It is the WAL if nothing is recorded.
    pub fn source(&self) -> SourceFacts<'_> {
        self.poller().map_or(SourceFacts::Wal(self.slot.as_ref()), SourceFacts::Polling)
    }

    /// Fails unless `expected` is the recorded source. An incomplete schema may not show which one that is.
    pub(crate) fn require_source(&self, slot: &str, expected: Source) -> Result<(), Error> {
        if self.record.is_some() {
            self.check_schema_version()?;
        }
        let found = self.source().kind();
        if found == expected { Ok(()) } else { Err(found.unexpected(slot)) }
    }
}

/// The recorded [`Source`] with its state.
#[derive(Clone, Copy, Debug)]
pub enum SourceFacts<'a> {
    /// The slot, if it exists.
    Wal(Option<&'a SlotFacts>),
    /// The record of the polling relay.
    Polling(&'a PollerFacts),
}

impl SourceFacts<'_> {
    /// The source without its state.
    pub fn kind(self) -> Source {
        match self {
            Self::Wal(_) => Source::Wal,
            Self::Polling(_) => Source::Polling,
        }
    }

    /// The acknowledged position.
    pub(crate) fn confirmed(self) -> Option<Lsn> {
        match self {
            Self::Wal(slot) => slot?.confirmed_flush_lsn,
            Self::Polling(poller) => Some(poller.confirmed),
        }
    }

    /// Whether some process has the slot or the lease.
    pub fn is_active(self) -> bool {
        match self {
            Self::Wal(slot) => slot.is_some_and(|slot| slot.active_pid.is_some()),
            Self::Polling(poller) => poller.leased,
        }
    }
}

/// A row of `pg_replication_slots`, with the slot's statistics.
#[derive(Clone, Debug, Deserialize)]
pub struct SlotFacts {
    /// The output plugin; None for a physical slot.
    pub plugin: Option<String>,
    /// The database; None for a physical slot.
    pub database: Option<String>,
    /// Whether the slot is dropped when the session that created it ends.
    pub temporary: bool,
    /// The process that uses it.
    pub active_pid: Option<i32>,
    /// The oldest WAL it keeps.
    #[serde(default, deserialize_with = "lsn")]
    pub restart_lsn: Option<Lsn>,
    /// The position that its consumer has acknowledged.
    #[serde(default, deserialize_with = "lsn")]
    pub confirmed_flush_lsn: Option<Lsn>,
    /// `reserved`, `extended`, `unreserved` or `lost`.
    pub wal_status: Option<String>,
    /// Bytes of WAL until the slot may be lost; None where there is no limit.
    pub safe_wal_size: Option<i64>,
    /// PostgreSQL 16: invalidated by a conflict.
    pub conflicting: Option<bool>,
    /// PostgreSQL 17: why it is invalidated.
    pub invalidation_reason: Option<String>,
    /// PostgreSQL 17: whether the slot is synchronized to standbys.
    pub failover: Option<bool>,
    /// PostgreSQL 17: whether the slot was synchronized from a former primary.
    pub synced: Option<bool>,
    /// The age of its `catalog_xmin`, in transactions.
    pub(crate) catalog_xmin_age: Option<i64>,
    /// Transactions decoded since the slot was created or the statistics were reset.
    pub decoded_txns: Option<i64>,
    /// When the slot's statistics were last reset manually, if ever.
    pub(crate) stats_reset: Option<String>,
    /// The last position that its walsender sent. None if the slot is inactive or the role lacks
    /// `pg_read_all_stats`.
    #[serde(default, deserialize_with = "lsn")]
    pub sent_lsn: Option<Lsn>,
}

impl SlotFacts {
    /// Whether a relay in `database` can have created the slot. Any other slot belongs to another consumer.
    pub fn is_ours(&self, database: &str) -> bool {
        self.plugin.as_deref() == Some("pgoutput")
            && !self.temporary
            && self.database.as_deref() == Some(database)
    }

    /// Whether the server reports that the slot can no longer be read.
    pub fn is_invalidated(&self) -> bool {
        self.wal_status.as_deref() == Some("lost")
            || self.conflicting == Some(true)
            || self.invalidation_reason.is_some()
    }
}

/// A row of `pg_publication`.
#[derive(Clone, Debug, Deserialize)]
pub struct PublicationFacts {
    /// The OID, which changes when the publication is recreated.
    pub oid: i64,
    /// How many transactions ago its row was last written.
    pub xmin_age: i64,
    /// It publishes inserts.
    pub insert: bool,
    /// The other operations that it publishes: any of `update`, `delete` and `truncate`.
    #[serde(default)]
    pub(crate) other_operations: Vec<String>,
    /// It publishes the changes of partitions as those of their root.
    pub via_root: bool,
    /// It publishes stored generated columns; None before PostgreSQL 18, which is the first that can.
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
    /// Generated columns that are not published.
    #[serde(default)]
    pub unpublished: Vec<String>,
    /// Numeric columns, which cannot hold a UUID.
    #[serde(default)]
    pub numbers: Vec<String>,
    /// Columns that hold large object OIDs.
    #[serde(default)]
    pub(crate) large_objects: Vec<String>,
    /// If the table is missing: the quoted name of one that differs only in case or schema.
    pub similar: Option<String>,
}

/// The state of `postrider.quarantine`.
#[derive(Clone, Debug, Deserialize)]
pub struct QuarantineFacts {
    /// Whether the current role has the privileges that a relay needs on it.
    pub granted: bool,
}

/// A row of `postrider.relay`: the identity of a slot, and where its last relay left it.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
pub struct RelayRow {
    /// The publication's oid when the slot was created.
    pub publication_oid: i64,
    /// The cluster's system identifier.
    pub system_identifier: String,
    /// The timeline when a relay last started.
    pub timeline: i32,
    /// The slot's position when it was created.
    #[serde(deserialize_with = "lsn_or_zero")]
    pub slot_lsn: Lsn,
    /// The slot's position after the last clean shutdown. While a relay runs or after it was killed, it is `None`, or
    /// the last stored position if the slot has passed that.
    #[serde(default, deserialize_with = "lsn")]
    pub watermark: Option<Lsn>,
    /// A lower bound for the transactions decoded since `stats_epoch`.
    pub decoded_txns: i64,
    /// [`Inspection::stats_epoch`] when `decoded_txns` was written.
    pub(crate) stats_epoch: Option<String>,
    /// The last checkpoint: events of all transactions below this id are delivered.
    pub confirmed_xid: Option<String>,
    /// The time of the last checkpoint.
    pub confirmed_at: Option<String>,
    /// The number of rows in the backfill, if there is one.
    pub existing_rows: Option<i64>,
    /// The number of backfill rows that are sent.
    pub existing_sent: Option<i64>,
    /// The commit LSN assigned to the backfill rows.
    #[serde(default, deserialize_with = "lsn")]
    pub existing_lsn: Option<Lsn>,
    /// The last position that was stored as delivered. `None` if the table lacks the column.
    #[serde(default, deserialize_with = "lsn")]
    pub delivered_lsn: Option<Lsn>,
    /// The row is older than its table's catalog entry. Only `pg_upgrade` causes that: it recreates the catalog and
    /// keeps the data files.
    #[serde(default)]
    pub(crate) predates_table: bool,
}

fn seconds<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Duration>, D::Error> {
    let seconds = f64::deserialize(deserializer)?;
    Ok((seconds > 0.0).then(|| Duration::from_secs_f64(seconds)))
}

/// What the query expects of the schema `postrider`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Expected {
    /// It has all objects that the query uses.
    Everything,
    /// It has `postrider.relay`, with the columns of any release.
    Records,
    Nothing,
}

/// Builds the query. WAL functions are called only if the server can decode the WAL.
///
/// Names are inlined as literals so that the server plans the prepared statement once. With parameters it
/// plans every execution, which takes four times as long as running it. Starting the plan's nodes still takes a third of
/// the time, so each catalog is read in as few subqueries as possible.
pub(super) fn statement(admin: &Admin, expected: Expected, target: &RelayTarget) -> String {
    let version = admin.version();
    let (written, inserted, file) = if admin.0.logical {
        ("pg_current_wal_lsn()", "pg_current_wal_insert_lsn()", "pg_walfile_name(pg_current_wal_lsn())")
    } else {
        ("null", "null", "null")
    };
    let (slot, publication) = (literal(target.slot()), literal(target.publication()));
    let generated = publishes_generated_columns(version);
    let tables = tables_query(version, &publication, target);
    let recorded = expected != Expected::Nothing;
    let (record, is_supported) = match expected {
        Expected::Everything => {
            (record_query(version, ACKNOWLEDGED, &slot, &publication), is_supported_sql())
        }
        Expected::Records => (record_query(version, "null", &slot, &publication), "false".to_owned()),
        Expected::Nothing => (NO_RECORD.to_owned(), "false".to_owned()),
    };
    format!(
        "
select json_build_object(
  'database', current_database(),
  'server_version', current_setting('server_version'),
  'in_recovery', pg_is_in_recovery(),
  'wal_level', current_setting('wal_level'),
  'wal_lsn', case when not pg_is_in_recovery() then {written} end,
  'wal_sender_timeout_s', extract(epoch from current_setting('wal_sender_timeout')::interval),
  'system_identifier', (select system_identifier::text from pg_control_system()),
  'timeline', case when not pg_is_in_recovery()
    then ('x' || left({file}, 8))::bit(32)::integer end,
  'stats_epoch', (select stats_reset from pg_stat_archiver),
  'slot', (
    select to_jsonb(s) || jsonb_build_object('catalog_xmin_age', age(s.catalog_xmin),
      'decoded_txns', t.total_txns, 'stats_reset', t.stats_reset,
      'sent_lsn', (select w.sent_lsn from pg_stat_get_wal_senders() w where w.pid = s.active_pid))
    from pg_replication_slots s
    left join pg_stat_get_replication_slot(s.slot_name) t on s.datoid is not null
    where s.slot_name = {slot}),
  'publication', (
    select json_build_object('oid', p.oid::bigint, 'xmin_age', age(p.xmin),
      'other_operations', array_remove(array[case when p.pubupdate then 'update' end,
        case when p.pubdelete then 'delete' end, case when p.pubtruncate then 'truncate' end], null),
      'insert', p.pubinsert, 'via_root', p.pubviaroot, 'generated', {generated})
    from pg_publication p where p.pubname = {publication}),
  'tables', ({tables}),
  'quarantine', (
    select json_build_object('granted', has_schema_privilege(c.relnamespace, 'usage')
      and has_table_privilege(c.oid, 'select') and has_table_privilege(c.oid, 'insert')
      and has_table_privilege(c.oid, 'update'))
    from pg_class c
    where c.relnamespace = to_regnamespace('postrider') and c.relname = 'quarantine' and c.relkind in ('r', 'p')),
  'role', current_user,
  'provider', {PROVIDER},
  'standbys', {STANDBYS},
  'checkpoint', case when not pg_is_in_recovery() then json_build_object(
    'xid', pg_snapshot_xmin(pg_current_snapshot())::text, 'at', now(), 'wal_lsn', {inserted}) end,
  'schema', {recorded},
  'is_supported', {is_supported},
  'has_coverage', {HAS_COVERAGE},
  'record', relay.record,
  'coverage_version', relay.coverage_version)::text
from (select) one left join ({record}) relay on true"
    )
}

/// An SQL expression for [`PublicationFacts::generated`] of the publication `p`.
fn publishes_generated_columns(version: u32) -> &'static str {
    if version >= 18 { "p.pubgencols = 's'" } else { "null::boolean" }
}

/// A query for the [`TableFacts`] of all outbox tables. `publication` is an SQL literal.
fn tables_query(version: u32, publication: &str, target: &RelayTarget) -> String {
    let (schemas, tables) = target.name_arrays();
    let (by_schema, narrowed) = if version >= 15 {
        (
            "or exists (select from pg_publication_namespace n \
             where n.pnpubid = p.oid and n.pnnspid = c.relnamespace)",
            "m.prqual is not null or m.prattrs is not null",
        )
    } else {
        ("", "false")
    };
    // `pg_publication_tables` would be simpler, but it waits for a lock on every published table.
    let excluded = if version >= 19 {
        "exists (select from pg_publication_rel x where x.prpubid = p.oid and x.prexcept
           and x.prrelid in (c.oid, pg_partition_root(c.oid)))"
    } else {
        "false"
    };
    let generated = publishes_generated_columns(version);
    format!(
        "
    select json_agg(json_build_object(
      'exists', c.oid is not null,
      'partitioned', coalesce(c.relkind = 'p', false),
      'logged', coalesce(c.relpersistence = 'p', false),
      'covered', coalesce(p.puballtables or m.oid is not null or (c.relispartition and exists (
          select from pg_partition_ancestors(c.oid) a
          join pg_publication_rel r on r.prrelid = a.relid and r.prpubid = p.oid)) {by_schema}, false)
        and not {excluded},
      'narrowed', {narrowed},
      'columns', coalesce(attributes.columns, '{{}}'),
      'numbers', coalesce(attributes.numbers, '{{}}'),
      'large_objects', coalesce(attributes.large_objects, '{{}}'),
      'similar', case when c.oid is null then (
        select format('%I.%I', sn.nspname, sc.relname) from pg_class sc join pg_namespace sn on sn.oid = sc.relnamespace
        where lower(sc.relname) = lower(t.name) and sc.relkind in ('r', 'p') and has_schema_privilege(sn.oid, 'usage')
        order by sn.nspname = t.schema desc, sn.nspname, sc.relname limit 1) end,
      'unpublished', coalesce(attributes.unpublished, '{{}}')) order by t.at)
    from unnest({schemas}, {tables}) with ordinality as t(schema, name, at)
    left join pg_namespace ns on ns.nspname = t.schema
    left join pg_class c on c.relnamespace = ns.oid and c.relname = t.name and c.relkind in ('r', 'p')
    left join pg_publication p on p.pubname = {publication}
    left join pg_publication_rel m on m.prpubid = p.oid and m.prrelid = c.oid
    cross join lateral (
      select array_agg(a.attname) filter (where not a.attisdropped) as columns,
        array_agg(a.attname) filter (where y.typcategory = 'N') as numbers,
        array_agg(a.attname) filter (where 'oid'::regtype in (a.atttypid, y.typbasetype)) as large_objects,
        array_agg(a.attname) filter (where a.attgenerated <> ''
          and (a.attgenerated <> 's' or ({generated}) is not true)) as unpublished
      from pg_attribute a
      left join lateral (select typcategory, typbasetype from pg_type where oid = a.atttypid limit 1) y on true
      where a.attrelid = c.oid and a.attnum > 0) attributes"
    )
}

/// Replaces [`record_query`] if `postrider.relay` does not exist.
const NO_RECORD: &str = "select null::jsonb as record, null::text as coverage_version";

/// A query for the slot's row in `postrider.relay` and the version of its coverage. Both names are SQL literals, and
/// `stored_lsn` is an SQL expression for the position that the relay last stored.
fn record_query(version: u32, stored_lsn: &str, slot: &str, publication: &str) -> String {
    let coverage_version = coverage::version_expression(version, publication);
    format!(
        "select j.record - array['coverage', 'gap_details'] || jsonb_build_object(
      'stored_lsn', {stored_lsn},
      'predates_table', age(r.xmin) > (select age(a.xmin) from pg_attribute a where a.attrelid = r.tableoid and a.attnum = -1))
      as record,
    {coverage_version} as coverage_version
  from postrider.relay r, lateral (select to_jsonb(r) offset 0) j (record) where r.slot = {slot}"
    )
}
