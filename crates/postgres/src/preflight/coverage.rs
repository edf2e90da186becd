//! Coverage: the proof that every row of an outbox table was also written to the replication stream.
//!
//! Any period in which coverage cannot be proven is a recorded [`Gap`]. The rule itself is in
//! `sql/coverage.sql`, and this module calls it. The relay checks coverage before every acknowledgement, so a
//! gap is stored before the slot moves past it.
//!
//! With polling, the triggers take the place of the publication, and [`PollerFacts`] completes the result.

pub(crate) mod deleted_rows;
pub(crate) mod gap;
pub(crate) mod slot_gap;

use std::collections::BTreeMap;
use std::sync::PoisonError;

use postrider_relay::{FollowedTable, Lsn, RelationName};
use serde::{Deserialize, Deserializer};
use tokio_postgres::types::Type;

use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::client::Parameter;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight::coverage::gap::{Gap, Repaired};
use crate::preflight::source_kind::Source;
use crate::preflight::tables::life_cycle::Entry;
use crate::sql::position::lsn_or_zero;
use crate::sql::quote::{comma_list, literal};
use crate::sql::target::{RelayTarget, TableName};

/// The result of comparing the catalog with the record in `postrider.relay`.
#[derive(Clone, Debug, Deserialize)]
pub struct Coverage {
    /// Whether there was a record to compare with.
    pub(crate) recorded: bool,
    /// Whether the record is out of date.
    pub(crate) changed: bool,
    /// The recorded gaps, and those that this comparison found.
    #[serde(deserialize_with = "without_growing_gaps")]
    pub(crate) gaps: Vec<Gap>,
    /// Whether the gaps have been open since the database was restored from a dump. They may then include every row.
    #[serde(default)]
    pub has_restored_gaps: bool,
    /// `None` on the schema of an earlier release.
    repaired: Option<Vec<Repaired>>,
    /// Whether the slot had the failover flag when it was last checked, if that is recorded.
    pub is_failover_slot: Option<bool>,
    relations: Vec<Relation>,
    former: Vec<FormerTable>,
    #[serde(flatten)]
    pub(crate) life_cycles: Box<LifeCycles>,
    /// Inheritance children of outbox tables that are not outbox tables themselves.
    children: Vec<String>,
    /// If the publication's EXCEPT list has an outbox table, the other tables in that list.
    pub(crate) other_exclusions: Option<Vec<String>>,
    #[serde(default)]
    pub(crate) source: Source,
    /// Filled in by `preflight::inspect` if the source is polling.
    #[serde(skip)]
    pub(crate) poller: Option<Box<PollerFacts>>,
}

/// See [`super::tables`]. This is empty on the schema of an earlier release.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct LifeCycles {
    /// The entries, without those of the target's tables that the relay reads as usual.
    pub(crate) tables: BTreeMap<String, Entry>,
    /// The settings with which the latest relay builds messages.
    pub(crate) mapping: Option<String>,
    /// The gaps of added tables that neither the relay nor the target has. They cannot be recovered yet.
    pub(crate) growing_gaps: Vec<Gap>,
}

/// Leaves out the copies of the growing gaps, which schema version 14 reports among the others.
fn without_growing_gaps<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Gap>, D::Error> {
    #[derive(Deserialize)]
    struct Reported {
        #[serde(flatten)]
        gap: Gap,
        #[serde(default)]
        is_growing: bool,
    }
    let gaps = Vec::<Reported>::deserialize(deserializer)?;
    Ok(gaps.into_iter().filter(|reported| !reported.is_growing).map(|reported| reported.gap).collect())
}

/// An outbox table or one of its partitions.
#[derive(Clone, Debug, Deserialize)]
struct Relation {
    oid: u32,
    /// It is an outbox table itself, and not one of its partitions.
    root: bool,
    /// The configured name of the outbox table.
    table: String,
    /// The relation's current name.
    name: String,
    problem: Option<Problem>,
}

/// Why rows inserted into a relation do not reach the relay.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Problem {
    Unpublished,
    Ancestor,
    Uncaptured,
    Unlogged,
    Foreign,
}

/// A table that was an outbox up to a WAL position.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
struct FormerTable {
    oid: u32,
    table: String,
    until: String,
}

/// What a coverage check stores.
#[derive(Clone, Copy)]
pub(crate) enum Mode {
    /// Nothing.
    Read,
    /// New gaps, and the state of the target's tables.
    Record,
    /// The same, and it removes all other tables from the record. Only the slot's holder may do that.
    Stream,
}

impl Coverage {
    /// The tables whose rows are events whatever their name in the stream is.
    pub(crate) fn followed_tables(&self) -> Vec<FollowedTable> {
        let current = self.roots().map(|root| (root.oid, &root.table, None));
        let former = self.former.iter().filter(|former| self.roots().all(|root| root.oid != former.oid));
        let former = former.map(|former| (former.oid, &former.table, former.until.parse().ok()));
        let followed = current.chain(former).filter_map(|(oid, table, until)| {
            let TableName { schema, table } = table.parse().ok()?;
            Some(FollowedTable { oid, name: RelationName::new(&schema, &table), until })
        });
        followed.collect()
    }

    /// Whether the configured names refer to the same tables in the `later` result, and no other table has stopped being read.
    /// That happens if another process has recorded a table just as the session began.
    pub(crate) fn has_same_tables(&self, later: &Coverage) -> bool {
        let is_unread = |former: &&FormerTable| {
            later.life_cycles.tables.values().any(|entry| entry.root == Some(former.oid))
        };
        self.roots().map(|root| (root.oid, &root.table)).eq(later.roots().map(|root| (root.oid, &root.table)))
            && later.former.iter().filter(is_unread).all(|former| self.former.contains(former))
    }

    /// The current name of a configured table that has been renamed or moved to another schema.
    pub(crate) fn renamed(&self, table: &TableName) -> Option<TableName> {
        let configured = table.to_string();
        let root = self.roots().find(|root| root.table == configured)?;
        root.name.parse().ok().filter(|name| name != table)
    }

    /// Whether the relation is currently an outbox table or a partition of one.
    pub(crate) fn contains(&self, oid: u32) -> bool {
        self.relations.iter().any(|relation| relation.oid == oid)
    }

    /// Fails if the rows of a table or partition are not streamed.
    pub(crate) fn check(&self) -> Result<(), FatalProblem> {
        let found = self.relations.iter().find_map(|relation| Some((relation, relation.problem?)));
        let Some((Relation { table, name, .. }, problem)) = found else { return Ok(()) };
        let (reason, what, why, fix) = match problem {
            Problem::Unlogged => (
                Reason::TableNotLogged,
                format!("the partition {name} of the table {table} is unlogged"),
                "its rows are not written to the WAL; they are kept, and postrider recover sends them after \
                 the fix",
                Some(format!("alter table {name} set logged")),
            ),
            Problem::Foreign => (
                Reason::TableNotLogged,
                format!("the partition {name} of the table {table} is a foreign table"),
                "its rows are not written to this server's WAL; detach it, and insert its rows into an \
                 ordinary partition",
                None,
            ),
            Problem::Ancestor => (
                Reason::PublicationByPartition,
                format!("the table {table} is a partition, and is published under the name of its parent"),
                "the relay does not recognize its rows; name the parent in outbox.table, or publish only \
                 this partition",
                None,
            ),
            Problem::Uncaptured => (
                Reason::PublicationWithoutTable,
                format!("the polling trigger on {name} is missing, disabled, or not set to ENABLE ALWAYS"),
                "rows inserted without it are a gap; run the fix as the table's owner to restore the trigger \
                 and send them, or postrider init to restore only the trigger",
                Some("postrider recover".to_owned()),
            ),
            Problem::Unpublished => (
                Reason::PublicationWithoutTable,
                format!("the publication does not cover the table {table}"),
                "add the table to the publication without a row filter or column list, then run postrider \
                 recover",
                None,
            ),
        };
        Err(FatalProblem::new(reason, what, why).fixes(fix))
    }

    /// Fails if queries on an outbox table also return rows of inheritance children, which are not events.
    pub fn check_no_children(&self) -> Result<(), FatalProblem> {
        if self.children.is_empty() {
            return Ok(());
        }
        let what =
            format!("tables that inherit from an outbox table are not read: {}", self.children.join(", "));
        let why = "their rows are neither sent nor pruned; if they are events, add the tables to outbox.table \
            and to the publication (with polling, run postrider init), then run postrider recover";
        Err(FatalProblem::new(Reason::PublicationWithoutTable, what, why))
    }

    fn roots(&self) -> impl Iterator<Item = &Relation> {
        self.relations.iter().filter(|relation| relation.root)
    }
}

/// Checks coverage. Returns `None` if the slot is not recorded. Requires `sql/coverage.sql`.
pub(crate) async fn coverage(
    admin: &Admin,
    target: &RelayTarget,
    mode: Mode,
) -> Result<Option<Coverage>, Error> {
    coverage_json(admin, target, mode).await?.as_deref().map(parse).transpose()
}

async fn coverage_json(admin: &Admin, target: &RelayTarget, mode: Mode) -> Result<Option<String>, Error> {
    let what = "check the coverage of the outbox";
    let mode = match mode {
        Mode::Read => "read",
        Mode::Record => "record",
        Mode::Stream => "stream",
    };
    let statement = "select postrider.check_coverage($1, $2, $3, $4)::text as coverage";
    let (slot, publication) = (target.slot(), target.publication());
    let tables: Vec<String> = target.tables().iter().map(TableName::to_string).collect();
    let parameters: [Parameter<'_>; 4] =
        [(&slot, Type::TEXT), (&tables, Type::TEXT_ARRAY), (&mode, Type::TEXT), (&publication, Type::TEXT)];
    let check = || admin.query_within(what, Operation::Relay, QUERY_TIMEOUT, statement, &parameters);
    // A relay and a command can record the same change concurrently. The later one fails and must compare again.
    Ok(admin.retry_on_rollback(check).await?.first().and_then(|row| row.get("coverage")))
}

fn parse(json: &str) -> Result<Coverage, Error> {
    serde_json::from_str(json).map_err(|error| Error::outage("read the coverage of the outbox", error))
}

/// The target's table names as an SQL array.
pub(crate) fn table_array(target: &RelayTarget) -> String {
    format!("array[{}]", comma_list(target.tables().iter().map(|table| literal(&table.to_string()))))
}

/// An SQL expression that extends the 32-bit ID of a finished transaction to 64 bits.
///
/// Unlike `age()`, it is correct for rows up to 2^32 transactions old. For older rows the result can be too
/// high, so they may be kept or resent but are never lost.
pub fn full_xid(xid: &str) -> String {
    let next = "(select pg_snapshot_xmax(pg_current_snapshot())::text::bigint)";
    format!("({next} - (({next} - {xid}::text::bigint) & 4294967295))")
}

/// An SQL expression that changes whenever the slot's record, the publication or a recorded table does. It reads
/// the record from `j.record`, and `publication` is an SQL literal. It is null if an outbox table is itself a partition,
/// because its ancestors are not included.
///
/// A partition is published through its root and has no children unless it is partitioned, so most partitions cost one
/// look-up. Only polling depends on triggers.
pub(crate) fn version_expression(server_version: u32, publication: &str) -> String {
    let schemas = if server_version >= 15 {
        "array(select n.oid from pg_publication_namespace n where n.pnpubid = p.oid)"
    } else {
        "null"
    };
    let exclusions = if server_version >= 19 {
        "case when p.puballtables then array[pg_stat_get_tuples_inserted('pg_publication_rel'::regclass),
           pg_stat_get_tuples_deleted('pg_publication_rel'::regclass)] end"
    } else {
        "null"
    };
    format!(
        "(select case when not t.nested then concat_ws(' ', pg_postmaster_start_time(),
              hashtextextended((j.record - array['acknowledged_lsn', 'delivered_lsn', 'resume', 'replays', 'written_at'])::text, 0), p.oid, p.xmin,
              {schemas}, {exclusions}, t.versions) end
          from (select) one left join pg_publication p on p.pubname = {publication}, lateral (
            select bool_or(c.relispartition and e.value ->> 'root' = e.key) as nested,
              string_agg(concat_ws(':', e.key, c.xmin,
                case when not c.relispartition then (select n.xmin from pg_namespace n where n.oid = c.relnamespace) end,
                case when not c.relispartition then
                  (select m.xmin from pg_publication_rel m where m.prrelid = c.oid and m.prpubid = p.oid) end,
                case when j.record ->> 'source' = 'polling' then array(select g.xmin from pg_trigger g where g.tgrelid = c.oid) end,
                case when not c.relispartition or c.relkind = 'p' then
                  array(select i.xmin from pg_inherits i where i.inhparent = c.oid) end), ' ') as versions
            from jsonb_each(j.record #> '{{coverage,relations}}') e,
              lateral (select oid, xmin, relnamespace, relispartition, relkind from pg_class where oid = e.key::oid limit 1) c) t)"
    )
}

/// Checks coverage without storing anything. `version` is the value of [`version_expression`], read before
/// this call. Only a result without findings is reused.
///
/// A busy relay checks many times per second, and a standby relay opens a new connection for every check. The
/// full check is several times as expensive as reading the versions of its inputs.
pub(crate) async fn cached_coverage(
    admin: &Admin,
    target: &RelayTarget,
    version: Option<&str>,
) -> Result<Option<Coverage>, Error> {
    let cache = || admin.0.server.last_coverage.lock().unwrap_or_else(PoisonError::into_inner);
    let key = version.map(|version| format!("{} {:?} {version}", target.slot(), target.tables()));
    if let Some((cached_key, json)) = &*cache()
        && key.as_ref() == Some(cached_key)
    {
        return parse(json).map(Some);
    }
    let Some(json) = coverage_json(admin, target, Mode::Read).await? else { return Ok(None) };
    let coverage = parse(&json)?;
    // The version does not show the first row of a table that is not read.
    let reads_all = !coverage.life_cycles.tables.values().any(Entry::is_neglected);
    let has_gaps =
        !coverage.gaps.is_empty() || coverage.repaired.as_ref().is_some_and(|gaps| !gaps.is_empty());
    if !coverage.changed && !has_gaps && coverage.children.is_empty() && reads_all {
        *cache() = key.map(|key| (key, json));
    }
    Ok(Some(coverage))
}

/// The position, backlog and triggers of a polling relay, as `postrider.polling_status` reports them.
#[derive(Clone, Debug, Deserialize)]
pub struct PollerFacts {
    /// Every lower position is delivered or quarantined.
    #[serde(deserialize_with = "lsn_or_zero")]
    pub confirmed: Lsn,
    /// The position after the last committed event.
    #[serde(deserialize_with = "lsn_or_zero")]
    pub end: Lsn,
    /// Whether a relay has the lease.
    pub leased: bool,
    /// Committed events that are not acknowledged. Above 10,000 this is an estimate.
    pub pending_events: u64,
    /// The age of the oldest of them, or 0.
    pub oldest_pending_seconds: f64,
    /// The version of the relay that last took the lease.
    pub(crate) relay_version: Option<String>,
    sequence_problem: Option<String>,
    /// Whether `postrider.command` has a working trigger.
    captures_requests: bool,
    /// The name that each table had when its trigger was created. The first has the number 1.
    tables: Vec<String>,
    /// The current name of each table that still has its trigger, by number.
    current_names: BTreeMap<u32, String>,
    /// Whether the database has a replication slot with the relay's name.
    #[serde(skip)]
    pub(crate) has_slot: bool,
}

impl PollerFacts {
    /// The tables by the number that their captured rows carry. A captured row is an event even if its table has
    /// since been renamed, dropped or removed from the configuration.
    pub fn followed_tables(&self, target: &RelayTarget) -> Vec<FollowedTable> {
        let follow = |(number, original): (u32, &String)| {
            let current = self.current_names.get(&number).and_then(|name| name.parse().ok());
            let name =
                current.filter(|name| target.tables().contains(name)).or_else(|| original.parse().ok());
            let TableName { schema, table } = name.unwrap_or_else(|| target.tables()[0].clone());
            FollowedTable { oid: number, name: RelationName::new(&schema, &table), until: None }
        };
        (1..).zip(&self.tables).map(follow).collect()
    }

    pub(crate) fn check_sequence(&self) -> Result<(), FatalProblem> {
        check_sequence(self.sequence_problem.as_deref())
    }

    /// Fails if no trigger captures the operators' requests.
    pub fn check_captures_requests(&self) -> Result<(), FatalProblem> {
        if self.captures_requests {
            return Ok(());
        }
        let what = "the polling trigger on postrider.command is missing or disabled";
        let why = "the relay would not receive requests, so none can be submitted";
        Err(FatalProblem::new(Reason::PublicationWithoutTable, what, why).fix("postrider init"))
    }

    /// Fails if an interrupted switch has left a slot behind. That does not prevent the relay from running.
    pub fn check_no_slot(&self, target: &RelayTarget) -> Result<(), FatalProblem> {
        if !self.has_slot {
            return Ok(());
        }
        let what = format!("the replication slot {} exists, but the relay polls", target.slot());
        let why = "unless a switch is in progress, the slot retains WAL until you drop it";
        Err(FatalProblem::new(Reason::SlotKind, what, why).fix("postrider slot drop --yes"))
    }
}

/// Converts the result of `postrider.sequence_problem`.
pub(crate) fn check_sequence(problem: Option<&str>) -> Result<(), FatalProblem> {
    let Some(problem) = problem else { return Ok(()) };
    let what = format!("the sequence postrider.captured_seq_seq {problem}");
    let why = "new events can get numbers that the relay has already passed; the fix restores the sequence and gives \
        those events new numbers";
    Err(FatalProblem::new(Reason::SlotReplaced, what, why).fix("postrider init"))
}
