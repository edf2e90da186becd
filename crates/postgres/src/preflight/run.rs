//! Runs the inspection query and the checks, and records the relay's progress after each successful check.

use postrider_relay::Lsn;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio_postgres::Row;

use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight::coverage::{self, Mode, PollerFacts, cached_coverage, deleted_rows};
use crate::preflight::inspect::{self, Expected, Inspection};
use crate::preflight::relay_row;
use crate::preflight::restore::renumber_restored_rows;
use crate::preflight::source_kind::{self, Source, require_source};
use crate::sql::position::lsn;
use crate::sql::quote::literal;
use crate::sql::target::RelayTarget;

/// Reads the state of the server, slot, publication and tables and checks their coverage. Writes nothing.
pub async fn inspect(admin: &Admin, target: &RelayTarget) -> Result<Inspection, Error> {
    let mut inspection = inspect_catalog(admin, target).await?;
    while inspection.has_coverage && inspection.record.is_some() {
        // The version does not show a new table that takes a missing name.
        let all_exist = inspection.tables.iter().all(|table| table.exists);
        let version = inspection.coverage_version.as_deref().filter(|_| all_exist);
        let coverage = cached_coverage(admin, target, version).await?;
        if has_table_appeared(admin, target, &inspection).await? {
            inspection = inspect_catalog(admin, target).await?;
            continue;
        }
        // The problem may have appeared between the two queries, and the catalog is needed to explain it.
        if coverage.as_ref().is_some_and(|coverage| coverage.check().is_err()) {
            inspection = inspect_catalog(admin, target).await?;
        }
        inspection.coverage = coverage;
        inspect_poller(admin, target, &mut inspection).await?;
        break;
    }
    Ok(inspection)
}

/// Whether a table that was missing in `inspection` exists now. A coverage that was read in between may then no longer
/// mention that the earlier table was renamed, and the two together would look like a dropped table.
async fn has_table_appeared(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
) -> Result<bool, Error> {
    if inspection.tables.iter().all(|table| table.exists) {
        return Ok(false);
    }
    let current = Box::pin(inspect_catalog(admin, target)).await?;
    Ok(inspection.tables.iter().zip(&current.tables).any(|(before, now)| !before.exists && now.exists))
}

/// If the relay polls, replaces the facts about the slot and publication with those of the polling source.
async fn inspect_poller(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &mut Inspection,
) -> Result<(), Error> {
    let polling = inspection.coverage.as_mut().filter(|coverage| coverage.source == Source::Polling);
    let Some(coverage) = polling else {
        return Ok(());
    };
    let what = "inspect the polling source";
    let statement = "select postrider.polling_status($1)::text as status";
    let rows = admin.query(what, Operation::Poll, statement, &[target.slot()]).await?;
    let json = rows.first().and_then(|row| row.get("status"));
    let json = json
        .ok_or_else(|| Error::outage(what, "the relay has no row in postrider.poller; run postrider init"))?;
    let mut poller: Box<PollerFacts> =
        serde_json::from_str(json).map_err(|error| Error::outage(what, error))?;
    poller.has_slot = inspection.slot.take().is_some_and(|slot| slot.is_ours(&inspection.database));
    inspection.publication = None;
    if let Some(checkpoint) = &mut inspection.checkpoint {
        checkpoint.wal_lsn = poller.end;
    }
    coverage.poller = Some(poller);
    Ok(())
}

/// The counterpart of [`check()`] for the polling source. The relay that has the lease also records gaps and
/// checkpoints.
pub async fn check_polling(
    admin: &Admin,
    target: &RelayTarget,
    has_lease: bool,
) -> Result<Inspection, Error> {
    let mut inspection = inspect(admin, target).await?;
    inspection.require_source(target.slot(), Source::Polling)?;
    if has_lease {
        record_coverage(admin, target, &mut inspection, Mode::Stream).await?;
    }
    // A trigger stays with its table, so a rename does not stop delivery.
    let renamed = inspection.renamed_target(target).filter(|_| has_lease);
    let result = match (&inspection.coverage, inspection.poller(), renamed) {
        (Some(coverage), Some(poller), Some(_)) => coverage.check().and(poller.check_sequence()),
        _ => inspection.check(target),
    };
    if let Err(problem) = result.and(inspection.check_privileges()) {
        require_source(admin, target.slot(), Source::Polling).await?;
        return Err(problem.into());
    }
    if has_lease {
        record_checkpoint(admin, target, &inspection, false).await?;
    }
    Ok(inspection)
}

pub(crate) async fn inspect_catalog(admin: &Admin, target: &RelayTarget) -> Result<Inspection, Error> {
    match inspect_prepared(admin, target).await {
        // `init` and `doctor` need everything that can be read from an old or incomplete schema.
        Err(error) if error.is_missing_object() => {
            let has_records = source_kind::has_own_table(admin, "relay").await?;
            let expected = if has_records { Expected::Records } else { Expected::Nothing };
            let text = inspect::statement(admin, expected, target);
            parse(&query_inspection(admin, admin.0.client.query_typed_one(&text, &[])).await?)
        }
        result => result,
    }
}

/// Runs [`inspect()`], [`Inspection::check`] and [`Inspection::check_privileges`], and records new gaps.
///
/// A relay calls this before it connects (`walsender` is `None`) and periodically afterwards, with the pid
/// of its walsender, which must still hold the slot.
pub async fn check(admin: &Admin, target: &RelayTarget, walsender: Option<i32>) -> Result<Inspection, Error> {
    let mut inspection = inspect(admin, target).await?;
    if inspection.in_recovery {
        return Err(Error::Outage(format!("{} is a standby now", admin.endpoint()).into()));
    }
    inspection.require_source(target.slot(), Source::Wal)?;
    let holder = inspection.slot_holder();
    // Record first, so that the gap is stored even if its cause stops the relay.
    if walsender.is_some() && holder == walsender {
        record_coverage(admin, target, &mut inspection, Mode::Stream).await?;
    }
    match &inspection.coverage {
        // An open session follows its tables by OID, so only their coverage matters.
        Some(coverage) if walsender.is_some() && inspection.renamed_target(target).is_some() => {
            coverage.check()?;
        }
        _ => {
            if let Err(problem) = inspection.check(target) {
                // A switch to polling may have dropped the slot during the inspection.
                require_source(admin, target.slot(), Source::Wal).await?;
                return Err(problem.into());
            }
        }
    }
    inspection.check_privileges()?;
    if holder.is_none() || inspection.coverage.as_ref().is_some_and(|coverage| !coverage.recorded) {
        record_coverage(admin, target, &mut inspection, Mode::Record).await?;
    }
    if holder == walsender {
        record_failover_flag(admin, target, &inspection).await?;
    }
    if let Some(ours) = walsender {
        if holder != Some(ours) {
            let state = holder.map_or("free".to_owned(), |pid| format!("held by pid {pid}"));
            return Err(Error::session_over(format!("the slot is {state}")));
        }
        if relay_row::should_record_count(&inspection) {
            let what = "record the transactions decoded";
            admin.execute(what, Operation::Relay, relay_row::RECORD_COUNT, target.slot()).await?;
        }
        record_checkpoint(admin, target, &inspection, false).await?;
    }
    Ok(inspection)
}

/// Records whether the slot has the failover flag, because that cannot be seen once the slot is lost.
async fn record_failover_flag(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
) -> Result<(), Error> {
    let flag = inspection.slot.as_ref().and_then(|slot| slot.failover);
    let recorded = inspection.coverage.as_ref().and_then(|coverage| coverage.is_failover_slot);
    // The schema of an earlier release does not report the recorded flag.
    if let Some(flag) = flag.filter(|_| flag != recorded && inspection.repaired_gaps().is_some()) {
        let statement = format!(
            r#"update postrider.relay set coverage = coverage || '{{"is_failover_slot": {flag}}}'
               where slot in (select slot from postrider.relay where slot = $1 for update skip locked) and {}"#,
            relay_row::COMMITS_LOCALLY
        );
        admin.execute("record the failover flag", Operation::Relay, &statement, target.slot()).await?;
    }
    Ok(())
}

/// Records the target's slot in `postrider.relay`. See [`relay_row::write`].
pub(crate) async fn record_slot(
    admin: &Admin,
    operation: Operation,
    target: &RelayTarget,
) -> Result<(), Error> {
    let names = [target.slot(), target.publication()];
    renumber_restored_rows(admin, target.slot()).await?;
    admin.query("record the slot", operation, &relay_row::write(), &names).await.map(drop)
}

/// Stores the coverage if it has changed, and updates `inspection`.
pub(crate) async fn record_coverage(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &mut Inspection,
    mode: Mode,
) -> Result<(), Error> {
    while inspection.coverage.as_ref().is_some_and(|coverage| coverage.changed) {
        let poller = inspection.coverage.take().and_then(|coverage| coverage.poller);
        inspection.coverage = coverage::coverage(admin, target, mode).await?;
        if let Some(coverage) = &mut inspection.coverage {
            coverage.poller = poller;
        }
        if !has_table_appeared(admin, target, inspection).await? {
            break;
        }
        *inspection = Box::pin(inspect(admin, target)).await?;
    }
    Ok(())
}

/// Stores a checkpoint if one is due. `last` marks the final check before shutdown.
pub(crate) async fn record_checkpoint(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
    last: bool,
) -> Result<(), Error> {
    let confirmed = inspection.source().confirmed();
    let Some((confirmed, row)) = confirmed.zip(inspection.record.as_ref()) else { return Ok(()) };
    if inspection.is_beyond_limit() {
        return Ok(());
    }
    let due = admin.0.checkpoints.due(
        confirmed,
        row.confirmed_xid.as_deref(),
        inspection.checkpoint.as_ref(),
        last,
    );
    let Some(checkpoint) = due else { return deleted_rows::review(admin, target, inspection, false).await };
    let parameters = [target.slot(), &checkpoint.xid, &checkpoint.at];
    let statement = relay_row::checkpoint(Some(confirmed));
    // Each write to the quarantine locks the relay's row, so under load most attempts store nothing.
    if admin.execute_with("record a checkpoint", Operation::Relay, &statement, &parameters).await? == 0 {
        admin.0.checkpoints.retry(checkpoint);
        return Ok(());
    }
    deleted_rows::review(admin, target, inspection, true).await
}

async fn inspect_prepared(admin: &Admin, target: &RelayTarget) -> Result<Inspection, Error> {
    let text = inspect::statement(admin, Expected::Everything, target);
    let row = if admin.0.client.pooled {
        query_inspection(admin, admin.0.client.query_typed_one(&text, &[])).await?
    } else {
        let statement = admin.prepared("inspect", &text).await?;
        query_inspection(admin, admin.0.client.raw.query_one(&statement, &[])).await?
    };
    let (mut inspection, stored): (Inspection, Stored) = (parse(&row)?, parse(&row)?);
    let position = inspection.slot_position();
    if let Some(record) = &mut inspection.record
        && let Some(acknowledged) = stored.record.and_then(|record| record.stored_lsn)
    {
        record.delivered_lsn = Some(acknowledged);
        if record.watermark.is_none() && position > Some(acknowledged) {
            record.watermark = Some(acknowledged);
        }
    }
    if inspection.is_beyond_limit() {
        // The row was read before the slot, so a relay may have stored and acknowledged a position in between.
        let slot = literal(target.slot());
        let limit = format!("(select {} from postrider.relay r where slot = {slot})", relay_row::limit());
        let limit = source_kind::position(admin, &limit).await?;
        if let Some(record) = inspection.record.as_mut().filter(|_| limit.is_none() || position <= limit) {
            record.watermark = None;
        }
    }
    Ok(inspection)
}

async fn query_inspection(
    admin: &Admin,
    query: impl Future<Output = Result<Row, tokio_postgres::Error>>,
) -> Result<Row, Error> {
    admin.with_timeout("inspect", Operation::Relay, QUERY_TIMEOUT, query).await
}

fn parse<T: DeserializeOwned>(row: &Row) -> Result<T, Error> {
    serde_json::from_str(row.get(0))
        .map_err(|error| Error::outage("inspect: read the server's answer", error))
}

/// The part of the inspection's result that [`Inspection`] has no field for; see [`ACKNOWLEDGED`](super::inspect::ACKNOWLEDGED).
#[derive(Deserialize)]
struct Stored {
    record: Option<StoredPosition>,
}

#[derive(Deserialize)]
struct StoredPosition {
    #[serde(default, deserialize_with = "lsn")]
    stored_lsn: Option<Lsn>,
}
