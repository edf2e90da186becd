//! Repeats `init --existing publish` for a relay that marks rows and has finished its backfill.

use std::process::ExitCode;

use postrider_config::{Config, build};
use postrider_postgres::marking::{LeftOut, Purpose, Unmarked};
use postrider_postgres::setup::{self, own_poller};
use postrider_postgres::{
    Admin, Backfill, BackfillProgress, Inspection, Recovery, RelayTarget, SlotRepair, preflight, source,
};
use postrider_relay::RowFilter;
use postrider_terminal::{notice, print, report};

use super::arguments::Init;
use crate::setup::backfill;

/// Whether the relay has had a backfill, and has sent all of it.
pub(super) fn has_finished_backfill(inspection: &Inspection) -> bool {
    let end = inspection.record.as_ref().and_then(|record| record.existing_lsn);
    inspection.backfill().is_some_and(BackfillProgress::is_all)
        && inspection.poller().is_none_or(|poller| Some(poller.confirmed) >= end)
}

/// Sends the rows that earlier settings have left out. A container may run the command at every start, so it only reports
/// the rows that it cannot send.
pub(super) async fn publish(
    config: &Config,
    init: &Init,
    admin: &Admin,
    target: &RelayTarget,
) -> anyhow::Result<ExitCode> {
    source::finish_backfill(admin, target).await?;
    let filter = RowFilter::new(build::mapping(config));
    let mut found =
        LeftOut::find(admin, target, filter.as_ref(), Purpose::Decision).await.unwrap_or_else(|error| {
            notice(&format!("the outbox was not searched for rows that were left out: {error}"));
            Vec::new()
        });
    let inspection = preflight::inspect(admin, target).await?;
    let Some(rows) =
        found.first().filter(|rows| rows.can_be_backfilled && !own_poller::is_active(&inspection))
    else {
        return report_only(&found);
    };
    // The backfill copies every unmarked row. It would repeat a pending event, and send a row that differs from its event.
    let pending = own_poller::pending_events(admin, target, &inspection).await?;
    let unmarked = Unmarked::read(admin, target.slot()).await?.unwrap_or_default();
    if pending.is_none_or(|pending| pending.events > 0) || unmarked.rows > 0 {
        let exit = match inspection.poller() {
            Some(poller) => backfill::drain_captured(config, admin, target, poller.end).await?,
            None => backfill::drain_slot(config, admin, target).await?,
        };
        if exit != ExitCode::SUCCESS {
            return Ok(exit);
        }
    }
    if !LeftOut::can_still_be_backfilled(admin, target).await? {
        for rows in &mut found {
            rows.can_be_backfilled = false;
        }
        return report_only(&found);
    }
    let backfill = Backfill { columns: config.outbox.columns(), delivered: None };
    let recovery = Recovery { problem: rows.problem(), slot: SlotRepair::None, backfill };
    // With polling, the copy is a single transaction that locks the relay's row.
    let needs_lock = inspection.poller().is_none();
    if needs_lock {
        source::lock_recovery(admin, target.slot()).await?;
    }
    setup::repair(admin, target, &recovery, init.creation.options(), &mut |_| {}).await?;
    if needs_lock {
        source::unlock_recovery(admin, target.slot()).await?;
    }
    notice("later events of the same aggregates may already have been delivered");
    let exit = backfill::send_existing(config, admin, target).await?;
    if exit != ExitCode::SUCCESS || inspection.poller().is_some() {
        return Ok(exit);
    }
    // A row that was committed just before the copy is now marked. While its event is pending, it would look like a poller's work.
    backfill::drain_slot(config, admin, target).await
}

fn report_only(found: &[LeftOut]) -> anyhow::Result<ExitCode> {
    for rows in found {
        notice(&rows.problem().to_string());
    }
    report::add("sent", 0);
    report::add("quarantined", 0);
    print("existing rows: 0 sent, because the backfill was finished earlier\n")?;
    Ok(ExitCode::SUCCESS)
}
