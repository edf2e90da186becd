//! Runs the main loop for a command, until a backfill or the current content of the slot is delivered.

use std::convert::Infallible;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use postrider_config::{Config, ConfigError};
use postrider_postgres::source::{self, stored_backfill_rows};
use postrider_postgres::{
    Admin, BackfillProgress, Error, Recovery, RelayTarget, RowState, SlotRepair, Source, marking, preflight,
};
use postrider_relay::{Ignored, Lsn};
use postrider_service::health::HealthState;
use postrider_service::metrics::Metrics;
use postrider_service::run::Pruning;
use postrider_service::run::main_loop::{Exit, MainLoop};
use postrider_service::run::recovery::driver::{APPROXIMATE_ORDER, Driver};
use postrider_service::run::recovery::plan::{Policy, Step};
use postrider_service::run::source::EventSource;
use postrider_service::run::source::polling::Polling;
use postrider_service::run::source::replication::Replication;
use postrider_terminal::progress::Progress;
use postrider_terminal::signals::Signals;
use postrider_terminal::{notice, print, report};

use super::progress::print_progress;
use crate::arguments::SlotCreation;
use crate::exit::failure;

/// The driver of a command that may create a slot.
pub(crate) fn driver(config: &Config, policy: Policy, creation: SlotCreation) -> Driver {
    let mut driver = Driver::new(config, policy);
    (driver.options, driver.on_progress) = (creation.options(), print_progress);
    driver
}

/// Sends the remaining rows of the backfill. The exit code is 1 if it was interrupted.
pub(crate) async fn send(config: &Config, admin: &Admin, target: &RelayTarget) -> anyhow::Result<ExitCode> {
    marking::check_no_unrouted_backfill(admin, target).await?;
    send_rows(config, admin, target, false, Arc::new(HealthState::new())).await
}

/// Like [`send`], for `init`. If the relay marks rows and all events are dropped as unrouted, it fails and keeps the backfill.
pub(crate) async fn send_existing(
    config: &Config,
    admin: &Admin,
    target: &RelayTarget,
) -> anyhow::Result<ExitCode> {
    let drops_any_key = config.quarantine.unrouted.discards()
        || config.rabbitmq.optional_keys.iter().any(|pattern| pattern == "#");
    let needs_route = config.outbox.marking().is_some() && drops_any_key;
    // The record comes first, so that a relay does not drop the rows after this command was interrupted.
    marking::record_unrouted_backfill(admin, target.slot(), needs_route).await?;
    let health_state = Arc::new(HealthState::new());
    let result = send_rows(config, admin, target, needs_route, Arc::clone(&health_state)).await;
    let Tally { sent, unrouted, .. } = Tally::of(&health_state);
    let recorded = if !needs_route {
        Ok(())
    } else if sent > 0 || matches!(result, Ok(ExitCode::SUCCESS)) {
        marking::record_unrouted_backfill(admin, target.slot(), false).await
    } else if unrouted > 0 {
        marking::delete_unacknowledged_receipts(admin, target).await
    } else {
        Ok(())
    };
    let exit = result?;
    recorded?;
    Ok(exit)
}

async fn send_rows(
    config: &Config,
    admin: &Admin,
    target: &RelayTarget,
    needs_route: bool,
    health_state: Arc<HealthState>,
) -> anyhow::Result<ExitCode> {
    let inspection = preflight::inspect(admin, target).await?;
    let Some(progress @ BackfillProgress { rows, sent }) = inspection.backfill() else {
        return Ok(ExitCode::SUCCESS);
    };
    let end = inspection.record.as_ref().and_then(|record| record.existing_lsn).unwrap_or_default();
    if inspection.poller().is_some_and(|poller| poller.confirmed < end) {
        // The rows are ordinary pending events. If a relay is running, this only waits for it.
        let source = Polling::new(config, &health_state)?.until(end);
        tokio::select! {
            result = run_source(config, source, Arc::clone(&health_state), needs_route.then_some(end)) => result?,
            never = show_progress(&health_state, rows) => match never {},
        }
        if preflight::confirmed(admin, target).await? < Some(end) {
            let advice =
                if needs_route { "run the same command again" } else { "postrider run delivers them" };
            return Ok(failure(&format!("some existing rows are still pending; {advice}")));
        }
    } else if sent < rows {
        let (source, end) = (replication(config, Policy::SendBackfill)?, progress.last_watermark());
        tokio::select! {
            result = run_source(config, source, Arc::clone(&health_state), needs_route.then_some(end)) => result?,
            never = show_progress(&health_state, rows - sent) => match never {},
        }
    }
    if let Some(now) = preflight::inspect(admin, target).await?.backfill().filter(|now| !now.is_all()) {
        let advice = "run the same command again to send the rest";
        return Ok(failure(&format!("{} of {rows} existing rows are left; {advice}", now.rows - now.sent)));
    }
    source::finish_backfill(admin, target).await?;
    report_rows(admin, target, rows, Tally::of(&health_state)).await?;
    Ok(ExitCode::SUCCESS)
}

/// Prints what has become of the rows of a finished backfill.
async fn report_rows(admin: &Admin, target: &RelayTarget, rows: u64, tally: Tally) -> anyhow::Result<()> {
    let stored = stored_backfill_rows(admin, target.slot()).await?;
    let count = |state: RowState| stored.get(state.as_str()).copied().unwrap_or_default();
    let quarantined = count(RowState::Parked) + count(RowState::Released);
    let unsent = [
        (quarantined, "in quarantine (postrider quarantine list)"),
        (count(RowState::Waiting), "waiting"),
        (count(RowState::Scheduled), "scheduled"),
        (count(RowState::Cancelled), "cancelled"),
        (count(RowState::Discarded), "discarded"),
        (tally.filtered, "skipped by outbox.only"),
        (tally.unrouted, "dropped because no queue is bound"),
    ];
    let sent = rows.saturating_sub(unsent.iter().map(|(rows, _)| rows).sum());
    report::add("sent", sent);
    report::add("quarantined", quarantined);
    let mut parts = vec![format!("{sent} sent")];
    parts.extend(unsent.iter().filter(|(rows, _)| *rows > 0).map(|(rows, state)| format!("{rows} {state}")));
    print(&format!("existing rows: {}\n", parts.join(", ")))
}

/// Carries out the recovery that `driver` has previewed. The caller then sends its rows.
pub(crate) async fn repair(
    admin: &Admin,
    target: &RelayTarget,
    recovery: &Recovery,
    driver: &Driver,
) -> anyhow::Result<()> {
    let is_approximate = source::is_backfill_order_approximate(admin, target, &recovery.backfill).await?;
    let holder = match driver.run(admin, target, None).await {
        Ok((Step::Stop, seen)) => return Err(seen.into_error().into()),
        Ok((Step::StandBy(holder), _)) => Some(holder.pid()),
        Ok(_) => None,
        Err(Error::Standby { pid: Some(pid) }) => Some(pid),
        Err(error) => return Err(error.into()),
    };
    if let Some(pid) = holder {
        bail!("send the rows: server pid {pid} is reading the slot {}; stop that relay first", target.slot());
    }
    if is_approximate {
        notice(APPROXIMATE_ORDER);
    }
    if recovery.slot == SlotRepair::None {
        notice("later events of the same aggregates may already have been delivered");
    }
    Ok(())
}

/// Delivers the events that the slot holds now. The exit code is 1 if it was interrupted.
pub(crate) async fn drain_slot(
    config: &Config,
    admin: &Admin,
    target: &RelayTarget,
) -> anyhow::Result<ExitCode> {
    let end = preflight::inspect(admin, target).await?.wal_lsn;
    Box::pin(run_source(
        config,
        replication(config, Policy::Run { source: Source::Wal, auto: false })?.until(end),
        Arc::new(HealthState::new()),
        None,
    ))
    .await?;
    if preflight::confirmed(admin, target).await? < Some(end) {
        return Ok(failure("the slot still holds events; postrider run delivers them"));
    }
    print(&format!("slot {}: kept, and delivered up to {end}\n", target.slot()))?;
    Ok(ExitCode::SUCCESS)
}

/// Like [`drain_slot`], for the events of a polling relay before `end`.
pub(crate) async fn drain_captured(
    config: &Config,
    admin: &Admin,
    target: &RelayTarget,
    end: Lsn,
) -> anyhow::Result<ExitCode> {
    let health_state = Arc::new(HealthState::new());
    let source = Polling::new(config, &health_state)?.until(end);
    Box::pin(run_source(config, source, health_state, None)).await?;
    if preflight::confirmed(admin, target).await? < Some(end) {
        return Ok(failure("some events are still pending; postrider run delivers them"));
    }
    Ok(ExitCode::SUCCESS)
}

fn replication(config: &Config, policy: Policy) -> Result<Replication, ConfigError> {
    Replication::new(config, Arc::new(Driver::new(config, policy)))
}

/// `route_before` is the argument of [`MainLoop::require_route_before`].
async fn run_source(
    config: &Config,
    source: impl EventSource,
    health_state: Arc<HealthState>,
    route_before: Option<Lsn>,
) -> anyhow::Result<()> {
    let signals = Signals::listen().context("listen for signals")?;
    let metrics = Arc::new(Metrics::new(&config.postgres.slot));
    let mut main_loop = MainLoop::new(config, source, health_state, metrics, Pruning::Off)?;
    if let Some(end) = route_before {
        main_loop.require_route_before(end);
    }
    match Box::pin(main_loop.run(signals)).await {
        Exit::Fatal(problem) => Err(Error::Stop(problem).into()),
        Exit::Drained { marks_left, .. } => {
            if let Some(rows) = marks_left {
                notice(&rows);
            }
            Ok(())
        }
    }
}

/// What this process has done with the rows so far.
#[derive(Clone, Copy, Default)]
struct Tally {
    sent: u64,
    quarantined: u64,
    filtered: u64,
    unrouted: u64,
}

impl Tally {
    fn of(health_state: &HealthState) -> Self {
        health_state.read().relay.as_ref().map_or_else(Self::default, |relay| Self {
            sent: relay.counters.published,
            quarantined: relay.counters.quarantined.values().sum(),
            filtered: relay.counters.ignored.get(Ignored::Filtered.as_str()).copied().unwrap_or(0),
            unrouted: relay.counters.unrouted,
        })
    }
}

/// How often the progress bar is updated.
const PROGRESS_EVERY: Duration = Duration::from_millis(200);

async fn show_progress(health_state: &HealthState, rows: u64) -> Infallible {
    let mut progress = Progress::begin("existing rows sent", rows);
    loop {
        tokio::time::sleep(PROGRESS_EVERY).await;
        let Tally { sent, quarantined, filtered, unrouted } = Tally::of(health_state);
        let total = rows.saturating_sub(quarantined + filtered + unrouted);
        progress.set_done_and_total(sent.min(total), total);
    }
}
