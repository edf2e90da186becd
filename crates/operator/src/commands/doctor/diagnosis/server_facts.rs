//! The facts that only `doctor` needs, and the findings about outbox tables and settings that follow from them.
//!
//! The query reads only the catalogs, so it requires no privileges.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::preflight::cloud::{self, PROVIDER};
use postrider_postgres::sql::quote::{comma_list, quoted, text_array};
use postrider_postgres::sql::schema;
use postrider_postgres::{Admin, Error, Finding, FindingCode, Provider, Reason, RelayTarget, TableName};
use serde::Deserialize;

/// The result of the query.
#[derive(Debug, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "each is an independent column of the query")]
pub(super) struct ServerFacts {
    pub(super) role: String,
    pub(super) provider: Option<Provider>,
    /// The role may see other users' transactions (`pg_read_all_stats`).
    pub(super) sees_transactions: bool,
    pub(super) max_slot_wal_keep_mb: i64,
    pub(super) max_wal_senders: i64,
    /// The configured value, which the relay may replace for its own session.
    wal_sender_timeout_ms: i64,
    relay_sender_timeout: String,
    pub(super) synchronous_standby_names: String,
    pub(super) synchronized_standby_slots: Option<String>,
    idle_slot_timeout: Option<String>,
    /// Whether there is a physical slot, or a standby that streams without one.
    pub(super) has_standby: bool,
    /// The physical slots that are in use.
    pub(super) active_standby_slots: Vec<String>,
    /// Whether `synchronous_commit` lets commits wait for the synchronous standbys.
    pub(super) commits_wait: bool,
    /// Whether any standby has a logical slot, which its feedback reports as the `catalog_xmin` of its physical slot. `None` if
    /// none has reported one, and none is connected.
    pub(super) standby_has_logical_slot: Option<bool>,
    fsync: bool,
    full_page_writes: bool,
    /// WAL written since the server's last checkpoint began.
    pub(super) wal_bytes_since_checkpoint: i64,
    pub(super) seconds_since_checkpoint: i64,
    pub(super) open_transactions: Vec<OpenTransaction>,
    pub(super) prepared_transactions: Vec<PreparedTransaction>,
    missing_columns: Vec<MissingColumn>,
    replica_identities: Vec<ReplicaIdentity>,
    clock_us: i64,
    /// A lower bound for the difference between the server's clock and the local one.
    #[serde(skip)]
    skew: Option<Skew>,
}

#[derive(Debug, Deserialize)]
pub(super) struct OpenTransaction {
    pub(super) pid: i32,
    pub(super) user: Option<String>,
    pub(super) application: Option<String>,
    pub(super) state: Option<String>,
    pub(super) seconds: i64,
}

#[derive(Debug, Deserialize)]
pub(super) struct PreparedTransaction {
    pub(super) gid: String,
    pub(super) seconds: i64,
}

#[derive(Debug, Deserialize)]
struct MissingColumn {
    schema: String,
    table: String,
    column: String,
}

/// The replica identity of an outbox table.
#[derive(Debug, Deserialize)]
struct ReplicaIdentity {
    schema: String,
    table: String,
    /// REPLICA IDENTITY FULL.
    full: bool,
    /// Whether the table has a usable replica identity.
    usable: bool,
    /// Publications that send updates or deletes of the table.
    publications: Vec<String>,
}

/// Smaller clock differences are not worth reporting.
const SKEW_MIN: Duration = Duration::from_secs(5);

impl ReplicaIdentity {
    fn table(&self) -> TableName {
        TableName { schema: self.schema.clone(), table: self.table.clone() }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Skew {
    Ahead(Duration),
    Behind(Duration),
}

impl Skew {
    /// Compares the server's time with the local times before and after the query.
    fn of(server_time: Duration, [before, after]: [Duration; 2]) -> Option<Self> {
        let ahead = server_time.checked_sub(after).map(Self::Ahead);
        ahead.or_else(|| before.checked_sub(server_time).map(Self::Behind))
    }
}

pub(super) async fn server_facts(
    admin: &Admin,
    target: &RelayTarget,
    columns: &[&str],
) -> Result<ServerFacts, Error> {
    let statement = statement(target, columns, admin.can_decode());
    let local_time = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let before = local_time();
    let rows = admin.query("examine the server", Operation::Relay, &statement, &[]).await?;
    let after = local_time();
    let text: &str = rows.first().map_or_default(|row| row.get(0));
    let facts: ServerFacts =
        serde_json::from_str(text).map_err(|e| Error::outage("examine the server: read its answer", e))?;
    let server_time = Duration::from_micros(u64::try_from(facts.clock_us).unwrap_or_default());
    Ok(ServerFacts { skew: Skew::of(server_time, [before, after]), ..facts })
}

fn statement(target: &RelayTarget, columns: &[&str], logical: bool) -> String {
    let wal_end = if logical { "pg_current_wal_lsn()" } else { "redo_lsn" };
    let (schemas, tables) = target.name_arrays();
    let columns = text_array(columns);
    // `to_regclass` would need USAGE on the outbox's schema, which the relay may lack.
    format!(
        "
with outbox as (
  select r.oid, r.relreplident, t.schema, t.name
  from unnest({schemas}, {tables}) t(schema, name), pg_namespace n, pg_class r
  where n.nspname = t.schema and r.relnamespace = n.oid and r.relname = t.name)
select jsonb_build_object(
  'role', current_user,
  'provider', {PROVIDER},
  'sees_transactions', pg_has_role('pg_read_all_stats', 'usage'),
  'max_slot_wal_keep_mb', (select setting::bigint from pg_settings where name = 'max_slot_wal_keep_size'),
  'max_wal_senders', current_setting('max_wal_senders')::bigint,
  'wal_sender_timeout_ms', (select reset_val::bigint from pg_settings where name = 'wal_sender_timeout'),
  'relay_sender_timeout', current_setting('wal_sender_timeout'),
  'synchronous_standby_names', current_setting('synchronous_standby_names'),
  'synchronized_standby_slots', current_setting('synchronized_standby_slots', true),
  'idle_slot_timeout', current_setting('idle_replication_slot_timeout', true),
  'has_standby', exists (select from pg_replication_slots where slot_type = 'physical' and not temporary)
    or exists (select from pg_stat_replication r join pg_stat_activity a using (pid)
      where a.datid is null and r.application_name not in ('pg_basebackup', 'pg_receivewal')),
  'active_standby_slots', coalesce((
    select jsonb_agg(slot_name order by slot_name)
    from pg_replication_slots s join pg_stat_replication r on r.pid = s.active_pid
    where slot_type = 'physical' and not temporary
      -- A backup tool confirms only whole segments, and replays nothing. A role without pg_read_all_stats sees only its name.
      and r.application_name not in ('pg_basebackup', 'pg_receivewal', 'barman_receive_wal')
      and (r.state is null or r.replay_lsn is not null)), '[]'),
  'commits_wait', current_setting('synchronous_commit') not in ('off', 'local'),
  'standby_has_logical_slot', (
    select bool_or(catalog_xmin is not null) from pg_replication_slots
    where slot_type = 'physical' and not temporary and (active or catalog_xmin is not null)),
  'fsync', current_setting('fsync')::boolean,
  'full_page_writes', current_setting('full_page_writes')::boolean,
  'wal_bytes_since_checkpoint', (select pg_wal_lsn_diff({wal_end}, redo_lsn)::bigint from pg_control_checkpoint()),
  'seconds_since_checkpoint', (select extract(epoch from now() - checkpoint_time)::bigint from pg_control_checkpoint()),
  'clock_us', (extract(epoch from clock_timestamp()) * 1000000)::bigint,
  'open_transactions', coalesce((
    select jsonb_agg(jsonb_build_object('pid', pid, 'user', usename, 'application', nullif(application_name, ''),
      'state', state, 'seconds', extract(epoch from now() - xact_start)::bigint) order by xact_start)
    from pg_stat_activity
    where backend_xid is not null and pid <> pg_backend_pid() and xact_start < now() - interval '60 s'), '[]'),
  'prepared_transactions', coalesce((
    select jsonb_agg(jsonb_build_object('gid', gid, 'seconds', extract(epoch from now() - prepared)::bigint))
    from pg_prepared_xacts where prepared < now() - interval '60 s'), '[]'),
  'missing_columns', coalesce((
    select jsonb_agg(jsonb_build_object('schema', o.schema, 'table', o.name, 'column', c.name))
    from outbox o, unnest({columns}) c(name)
    where not exists (
      select from pg_attribute a where a.attrelid = o.oid and a.attname = c.name and not a.attisdropped)), '[]'),
  'replica_identities', coalesce((
    select jsonb_agg(jsonb_build_object('schema', o.schema, 'table', o.name, 'full', o.relreplident = 'f',
      'usable', o.relreplident = 'f' or exists (
        select from pg_index i where i.indrelid = o.oid
        and case o.relreplident when 'd' then i.indisprimary when 'i' then i.indisreplident else false end),
      'publications', (
        select coalesce(jsonb_agg(p.pubname order by p.pubname), '[]') from pg_publication p
        where (p.pubupdate or p.pubdelete) and exists (
          select from pg_publication_tables t
          where t.pubname = p.pubname and t.schemaname = o.schema and t.tablename = o.name))))
    from outbox o), '[]'))::text"
    )
}

impl ServerFacts {
    /// Reports the missing columns and the replica identities of the outbox tables.
    pub(super) fn tables(&self, target: &RelayTarget) -> Vec<Finding> {
        let missing = self.missing_columns.iter().map(|missing| without_column(target, missing));
        missing.chain(self.identities()).collect()
    }

    /// Publishing an UPDATE or DELETE requires a replica identity (PostgreSQL manual, "Publication").
    fn identities(&self) -> impl Iterator<Item = Finding> {
        self.replica_identities.iter().filter_map(|identity| {
            let table = identity.table();
            if !identity.usable && !identity.publications.is_empty() {
                let names = comma_list(identity.publications.iter().map(|name| quoted(name)));
                let what = format!("the table {table} has no replica identity, and {names} requires one");
                let why = "an UPDATE or DELETE of its rows fails; add a primary key, or use the whole row as \
                    the identity (on each partition too), which writes more WAL";
                // Narrowing the publications would also help, but their subscribers may need those changes.
                let fix = format!("alter table {table} replica identity full");
                return Some(Finding::warning(FindingCode::NoReplicaIdentity, what, why).fix(fix));
            }
            (identity.full && identity.publications.is_empty()).then(|| {
                let what = format!("the table {table} has REPLICA IDENTITY FULL, which no publication needs");
                let why = "each UPDATE or DELETE writes the whole old row to the WAL, payload included";
                let fix = format!("alter table {table} replica identity default");
                Finding::note(FindingCode::FullReplicaIdentity, what, why).fix(fix)
            })
        })
    }

    /// Reports the server's durability settings and its clock.
    pub(super) fn settings(&self) -> Vec<Finding> {
        self.durability().into_iter().chain(self.clock()).collect()
    }

    pub(super) fn slot_settings(&self) -> Vec<Finding> {
        self.sender_timeout().into_iter().chain(self.idle_timeout()).collect()
    }

    /// The steps that change a setting without a restart.
    pub(super) fn set(&self, name: &str, value: &str) -> Vec<String> {
        cloud::set(self.provider, name, value)
    }

    fn sender_timeout(&self) -> Option<Finding> {
        let (what, why) = match self.wal_sender_timeout_ms {
            0 if self.relay_sender_timeout != "0" => (
                "wal_sender_timeout is off".to_owned(),
                "this relay sets its own, but a relay before 0.8.0 or another client keeps its slot after its host is \
                 lost, until the TCP connection times out",
            ),
            0 => {
                let why = "if a relay's host is lost, no standby can take over its slot until the TCP connection \
                    times out; remove the setting from the role or from the options in postgres.url";
                return Some(Finding::warning(FindingCode::SenderTimeout, "wal_sender_timeout is off", why));
            }
            short @ 1..2000 => (
                format!("wal_sender_timeout is {short} ms"),
                "a brief pause of the relay's host ends its replication session",
            ),
            _ => return None,
        };
        let fixes = self.set("wal_sender_timeout", "'60s'");
        Some(Finding::warning(FindingCode::SenderTimeout, what, why).fixes(fixes))
    }

    fn durability(&self) -> Option<Finding> {
        let settings = [("fsync", self.fsync), ("full_page_writes", self.full_page_writes)];
        let off: Vec<&str> = settings.iter().filter(|(_, on)| !on).map(|(name, _)| *name).collect();
        (!off.is_empty()).then(|| {
            let why = "a crash of the host may lose or damage what was committed, and the slot with it";
            let fixes = off.iter().flat_map(|name| self.set(name, "on"));
            let what = format!("{} is off", off.join(" and "));
            Finding::warning(FindingCode::NotDurable, what, why).fixes(fixes)
        })
    }

    fn idle_timeout(&self) -> Option<Finding> {
        let timeout = self.idle_slot_timeout.as_deref().filter(|timeout| *timeout != "0")?;
        let what = format!("idle_replication_slot_timeout is {timeout}");
        let why = "the slot is invalidated if no relay reads it for that long";
        let fixes = self.set("idle_replication_slot_timeout", "0");
        Some(Finding::warning(FindingCode::IdleTimeout, what, why).fixes(fixes))
    }

    fn clock(&self) -> Option<Finding> {
        let (by, how) = match self.skew? {
            Skew::Ahead(by) => (by, "ahead of"),
            Skew::Behind(by) => (by, "behind"),
        };
        (by >= SKEW_MIN).then(|| {
            let what = format!("the server's clock is {} s {how} this machine's", by.as_secs());
            let why = "reported ages and delays are off by that amount; synchronize both clocks with a \
                time server";
            Finding::warning(FindingCode::Clock, what, why)
        })
    }
}

fn without_column(target: &RelayTarget, missing: &MissingColumn) -> Finding {
    let MissingColumn { schema, table, column } = missing;
    let table = TableName { schema: schema.clone(), table: table.clone() };
    let what = format!("the table {table} has no column {column}");
    let why = "its rows cannot be mapped to messages and will be quarantined";
    let fixes = schema::add_column(target, &table, column);
    Finding::error(FindingCode::Stop(Reason::MissingColumn), what, why).fixes(fixes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_latency_is_not_reported_as_skew() {
        let second = Duration::from_secs;
        let local_time = [second(10), second(20)];
        for (server_time, expected) in
            [(15, None), (27, Some(Skew::Ahead(second(7)))), (4, Some(Skew::Behind(second(6))))]
        {
            let skew =
                Skew::of(second(server_time), local_time).filter(|skew| *skew != Skew::Ahead(Duration::ZERO));
            assert_eq!(skew, expected, "{server_time}");
        }
    }
}
