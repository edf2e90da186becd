//! Decides which outbox rows have been delivered by every relay that reads their table.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use postrider_relay::{Lsn, Role, ShellCommand};
use tokio_postgres::types::{PgLsn, Type};

use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::client::Parameter;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::outbox_table::Outbox;
use crate::preflight::coverage::full_xid;
use crate::preflight::inspect::Inspection;
use crate::preflight::source_kind::Source;
use crate::sql::target::RelayTarget;
use crate::{preflight, source};

/// Reads the oldest open transaction and the end of the WAL. All older transactions and their subtransactions
/// ended before that position. `pg_current_wal_lsn()` would be wrong: an asynchronous commit is visible
/// before it is written.
const NOW: &str = "select pg_snapshot_xmin(pg_current_snapshot())::text::bigint as xid, pg_current_wal_insert_lsn()::text as lsn";

/// Writes a commit record, because a slot may not reach the insert position until more WAL follows it.
pub const WRITE_WAL: &str = "select pg_current_xact_id()";

const BEHIND: &str = include_str!("delivered/relays_behind.sql");

/// Reads the limits of all relays.
const DELIVERED_BELOW: &str =
    "select slot, relation, below, held from postrider.delivered_below($1, $2, $3, $4)";

/// Lists the table with OID $1 and its partitions.
const RELATIONS: &str = "select relid::oid as relation from pg_partition_tree($1::oid) union select $1::oid";

/// How long to wait for the relays to catch up before falling back to their checkpoints.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
const CATCH_UP_POLL: Duration = Duration::from_millis(100);

const WHAT: &str = "read the slot's position";

/// The stored events whose outbox rows are kept. Each term matches a partial index.
const KEPT: &str = "q.state in ('parked', 'released') or q.state = 'waiting'";

/// A point in time that pruning compares the relays with: all transactions below `xid` ended before `lsn`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeliveredXid {
    xid: i64,
    lsn: Lsn,
    /// Whether rows are to be marked as published. The row of a scheduled event may be pruned, because the relay
    /// has stored its message, but it is not published yet.
    is_for_marking: bool,
    /// Whether other relays that read the same table are ignored.
    is_for_own_slot: bool,
}

/// The rows of one table that the relays have passed.
pub struct Passed {
    /// An SQL condition on the row `o`.
    pub condition: String,
    /// The reasons why other rows will stay until an operator acts.
    pub(super) held_by: Vec<String>,
}

/// Notes the current transaction id and waits briefly for the running relays to pass it.
///
/// Fails if the slot is missing, lost or replaced, because its position then proves nothing.
pub async fn delivered_xid(admin: &Admin, target: &RelayTarget) -> Result<DeliveredXid, Error> {
    passed_xid(admin, target, preflight::inspect(admin, target).await?, false, CATCH_UP_TIMEOUT).await
}

async fn passed_xid(
    admin: &Admin,
    target: &RelayTarget,
    inspection: Inspection,
    is_for_own_slot: bool,
    limit: Duration,
) -> Result<DeliveredXid, Error> {
    inspection.check(target)?;
    inspection.check_backfill_done(target)?;
    if !admin.0.logical {
        // There are no slots to wait for.
        let xid = inspection.checkpoint.and_then(|checkpoint| checkpoint.xid.parse().ok()).unwrap_or(0);
        return Ok(DeliveredXid { xid, lsn: Lsn(u64::MAX), is_for_marking: false, is_for_own_slot });
    }
    let now = admin.query(WHAT, Operation::Relay, NOW, &[]).await?;
    let (xid, end): (i64, String) = now.first().map_or_default(|row| (row.get("xid"), row.get("lsn")));
    let lsn = end.parse().map_err(|error| Error::outage(WHAT, error))?;
    admin.query(WHAT, Operation::Relay, WRITE_WAL, &[]).await?;
    let deadline = Instant::now() + limit;
    let slot = if is_for_own_slot { target.slot() } else { "" };
    while Instant::now() < deadline && admin.exists(WHAT, Operation::Relay, BEHIND, &[&end, slot]).await? {
        tokio::time::sleep(CATCH_UP_POLL).await;
    }
    Ok(DeliveredXid { xid, lsn, is_for_marking: false, is_for_own_slot })
}

/// Like [`delivered_xid`], but also waits for a polling relay. Its rows may be deleted as soon as they are
/// captured, but they are not published yet. During a backfill, the relay has passed no row.
pub(crate) async fn published_xid(admin: &Admin, target: &RelayTarget) -> Result<DeliveredXid, Error> {
    published_within(admin, target, CATCH_UP_TIMEOUT).await
}

/// Like [`published_xid`], for a relay that has stopped and therefore cannot catch up. `earlier` is a result from its last
/// session. Under traffic, the relay has passed that point but not the present.
pub(crate) async fn published_xid_after_stop(
    admin: &Admin,
    target: &RelayTarget,
    earlier: Option<DeliveredXid>,
) -> Result<DeliveredXid, Error> {
    let now = published_within(admin, target, Duration::ZERO).await?;
    // With the WAL, the stop has stored a checkpoint, which counts if it is later than the point.
    let polls = preflight::source(admin, target.slot()).await? == Source::Polling;
    Ok(earlier.filter(|earlier| !polls || earlier.xid > now.xid).unwrap_or(now))
}

async fn published_within(
    admin: &Admin,
    target: &RelayTarget,
    limit: Duration,
) -> Result<DeliveredXid, Error> {
    let inspection = preflight::inspect(admin, target).await?;
    if inspection.check_backfill_done(target).is_err() {
        inspection.check(target)?;
        return Ok(DeliveredXid { xid: 0, lsn: Lsn(0), is_for_marking: true, is_for_own_slot: false });
    }
    wait_for_poller(admin, target, passed_xid(admin, target, inspection, false, limit).await?, limit).await
}

/// Returns the limits at [`published_xid`], but considers only the target's relay, which need not be running. The function
/// waits for that relay to catch up only if `waits` is true.
///
/// It returns `Ok(Err(problem))` if the relay's position cannot be trusted, for example because its slot is lost.
pub async fn own_limits(
    admin: &Admin,
    target: &RelayTarget,
    waits: bool,
) -> Result<Result<Limits, FatalProblem>, Error> {
    let limit = if waits { CATCH_UP_TIMEOUT } else { Duration::ZERO };
    let point = async {
        let inspection = preflight::inspect(admin, target).await?;
        wait_for_poller(admin, target, passed_xid(admin, target, inspection, true, limit).await?, limit).await
    };
    match point.await {
        Err(Error::Stop(problem)) if problem.reason != Reason::Rights => Ok(Err(*problem)),
        point => Limits::read(admin, target, point?).await.map(Ok),
    }
}

async fn wait_for_poller(
    admin: &Admin,
    target: &RelayTarget,
    point: DeliveredXid,
    limit: Duration,
) -> Result<DeliveredXid, Error> {
    let point = DeliveredXid { is_for_marking: true, ..point };
    if preflight::source(admin, target.slot()).await? == Source::Wal {
        return Ok(point);
    }
    let (end, deadline) =
        (preflight::end_of(admin, Source::Polling, target.slot()).await?, Instant::now() + limit);
    while preflight::confirmed(admin, target).await? < Some(end) {
        if Instant::now() >= deadline {
            let checkpoint = preflight::inspect(admin, target)
                .await?
                .record
                .and_then(|row| row.confirmed_xid?.parse().ok());
            return Ok(DeliveredXid { xid: point.xid.min(checkpoint.unwrap_or(0)), ..point });
        }
        tokio::time::sleep(CATCH_UP_POLL).await;
    }
    Ok(point)
}

/// How far the relays have come in each table and partition.
///
/// Reading this checks the coverage of all tables, so read it once and use it for each of them.
#[derive(Debug)]
pub struct Limits {
    pub(crate) point: DeliveredXid,
    relations: BTreeMap<u32, Limit>,
}

#[derive(Debug)]
struct Limit {
    /// Every relay has passed the rows of earlier transactions.
    below: i64,
    /// The slots that hold rows back, each with the column `held` of `postrider.delivered_below`.
    holds: BTreeSet<(String, String)>,
}

impl Limits {
    /// Compares the relays with `point`. A partition that appears after this call has no passed row.
    pub async fn read(admin: &Admin, target: &RelayTarget, point: DeliveredXid) -> Result<Self, Error> {
        let DeliveredXid { xid, lsn, .. } = point;
        let tables: Vec<String> = target.tables().iter().map(ToString::to_string).collect();
        let parameters: [Parameter<'_>; 4] = [
            (&target.slot(), Type::TEXT),
            (&tables, Type::TEXT_ARRAY),
            (&xid, Type::INT8),
            (&PgLsn::from(lsn.0), Type::PG_LSN),
        ];
        let mut relations = BTreeMap::new();
        for row in
            admin.query_within(WHAT, Operation::Relay, QUERY_TIMEOUT, DELIVERED_BELOW, &parameters).await?
        {
            let slot: String = row.get("slot");
            if point.is_for_own_slot && slot != target.slot() {
                continue;
            }
            let limit =
                relations.entry(row.get("relation")).or_insert(Limit { below: xid, holds: BTreeSet::new() });
            limit.below = limit.below.min(row.get("below"));
            limit.holds.extend(row.get::<_, Option<String>>("held").map(|held| (slot, held)));
        }
        Ok(Self { point, relations })
    }

    /// Finds the rows of one table that are behind every relay and outside every gap.
    pub async fn passed_rows(&self, admin: &Admin, outbox: &Outbox) -> Result<Passed, Error> {
        let (mut cases, mut holds) = (Vec::new(), BTreeSet::new());
        for row in admin.query(WHAT, Operation::Relay, RELATIONS, &[&outbox.oid.to_string()]).await? {
            let relation: u32 = row.get("relation");
            if let Some(limit) = self.relations.get(&relation) {
                cases.push(format!("when {relation} then nullif({}, 0)", limit.below));
                holds.extend(&limit.holds);
            }
        }
        let mut held_by = BTreeSet::new();
        for (slot, held) in holds {
            held_by.insert(explain(preflight::source(admin, slot).await?, slot, held));
        }
        let condition = if cases.is_empty() {
            "false".to_owned()
        } else {
            format!("({} < case o.tableoid::bigint {} end) is true", full_xid("o.xmin"), cases.join(" "))
        };
        Ok(Passed { condition, held_by: held_by.into_iter().collect() })
    }
}

/// An SQL condition that holds if the event of the row `o` may be undelivered in any relay's quarantine.
///
/// Rows are matched by id. If the table has none, or an earlier release quarantined the event without
/// storing it, all rows of the event's aggregate match.
pub(super) async fn quarantined_rows(
    admin: &Admin,
    outbox: &Outbox,
    limits: &Limits,
) -> Result<String, Error> {
    quarantined_rows_among(admin, outbox, limits, "true").await
}

/// Like [`quarantined_rows`], for the stored events `q` that satisfy `among`.
pub(crate) async fn quarantined_rows_among(
    admin: &Admin,
    outbox: &Outbox,
    limits: &Limits,
    among: &str,
) -> Result<String, Error> {
    let (what, point) = ("read the quarantine", limits.point);
    let scheduled = if point.is_for_marking { " or q.state = 'scheduled'" } else { "" };
    let undelivered = format!("from postrider.quarantine q where ({KEPT}{scheduled}) and {among}");
    let id = outbox.part(Role::Id);
    let unidentified = if id.is_some() { "q.outbox_id is null" } else { "true" };
    let exist = format!(
        "select exists (select {undelivered}) as kept, exists (select {undelivered} and {unidentified}) as unidentified"
    );
    let exist = admin.query(what, Operation::Relay, &exist, &[]).await?;
    let exists = |column: &str| exist.first().is_some_and(|row| row.get(column));
    let mut terms = vec!["false".to_owned()];
    if let Some(id) = id.filter(|_| exists("kept")) {
        terms.push(format!("exists (select {undelivered} and q.outbox_id = format('%s', {id}))"));
    }
    if exists("unidentified") {
        terms.push(format!(
            "coalesce(({})::text || '/' || ({})::text, '') in (
               select distinct coalesce(q.aggregate_type || '/' || q.aggregate_id, '') {undelivered} and {unidentified})",
            outbox.part_value(Role::AggregateType),
            outbox.part_value(Role::AggregateId)
        ));
    }
    let condition = terms.join(" or ");
    source::create_helper_functions(admin, what, &condition).await?;
    Ok(condition)
}

/// Explains the `held` column of `postrider.delivered_below`.
fn explain(source: Source, slot: &str, held: &str) -> String {
    match held {
        "gap" => format!("the {} {slot} has a gap: run postrider recover for it", source.reader_name()),
        "backfill" => format!("the slot {slot} has an unfinished backfill: run postrider recover for it"),
        _ => format!(
            "the slot {slot} is lost or its relay is down: start or recover that relay, or retire it with {}",
            ShellCommand::new("postrider slot forget").argument(slot)
        ),
    }
}
