//! `postrider replay`: asks the relay to publish outbox rows again with their original ids.

use std::ops::Range;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use postrider_postgres::{Admin, RelayTarget, Source};
use postrider_relay::{Lsn, RowFilter};
use serde::Serialize;

use super::backfill::APPROXIMATE_ORDER;
use super::{connect, failure};
use crate::cli::Replay;
use crate::config::{Config, build};
use crate::output::progress::Progress;
use crate::output::table::count;
use crate::output::{notice, print, print_json};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The output of `--json`.
#[derive(Serialize)]
struct ResultJson {
    /// The number of matching events.
    events: usize,
    /// The number of rows skipped because they do not match `outbox.only`.
    filtered: usize,
    /// The number of requests submitted: 0 with `--dry-run`, and less than `events` if rows were deleted
    /// meanwhile.
    asked: u64,
    /// The position after the last request, or null if none was submitted.
    end_lsn: Option<String>,
    /// Whether the relay has passed `end_lsn`, so that every event is delivered or quarantined. Null with
    /// `--no-wait`.
    settled: Option<bool>,
    /// The number of events that were quarantined. Null with `--no-wait`.
    parked: Option<u64>,
}

/// Submits one request per event, waits for the relay, and prints the result.
pub(crate) async fn replay(config: &Config, replay: &Replay) -> anyhow::Result<ExitCode> {
    let filter = replay.filter()?;
    let target = build::target(config)?;
    let admin = connect(config).await?;
    let mut found = admin.plan_replay(&target, &config.outbox.columns(), &filter).await?;
    let filtered = match RowFilter::new(build::mapping(config)) {
        Some(only) if !replay.include_filtered => admin.filter_replay(&mut found, &only).await?,
        _ => 0,
    };
    if found.is_order_approximate() {
        notice(APPROXIMATE_ORDER);
    }
    let json = replay.output.json;
    if filtered > 0 && !json {
        print(&format!(
            "rows skipped by outbox.only: {filtered} (add --include-filtered to publish them)\n"
        ))?;
    }
    let mut output =
        ResultJson { events: found.len(), filtered, asked: 0, end_lsn: None, settled: None, parked: None };
    if found.is_empty() || replay.dry_run {
        if json {
            return print_json(&output);
        }
        print(&format!("{} in the outbox\n", count(found.len() as u64, "event")))?;
        return Ok(ExitCode::SUCCESS);
    }
    admin.check_relay_reads_requests(&target).await?;
    let before = admin.source_end(target.slot()).await?;
    let mut progress = Progress::begin("requests submitted", found.len() as u64);
    let mut on_progress = |asked| progress.set_done(asked);
    let (asked, end) = admin.replay(&target, &found, replay.exchange.as_deref(), &mut on_progress).await?;
    drop(progress);
    (output.asked, output.end_lsn) = (asked, Some(end.to_string()));
    if !json {
        print(&format!("asked the relay to send {} again\n", count(asked, "event")))?;
    }
    if let Some(wait) = replay.waiting.limit() {
        output.settled = Some(wait_for_relay(&admin, &target, before..end, asked, wait).await?);
        output.parked = Some(admin.replays_parked(&target, before).await?);
    }
    if json {
        print_json(&output)?;
    }
    match output.settled {
        Some(false) => {
            let polls = matches!(admin.source(target.slot()).await, Ok(Source::Polling));
            let position = if polls { "the confirmed position" } else { "the slot" };
            Ok(failure(&format!(
                "the result is not known yet, because {position} has not passed the requests. Do not repeat \
                 the command: the relay has published these events or will do so, and an earlier event may \
                 be holding {position} back. See postrider status and postrider quarantine list"
            )))
        }
        Some(true) if output.parked > Some(0) => {
            let parked = count(output.parked.unwrap_or_default(), "event");
            Ok(failure(&format!("{parked} could not be delivered: see postrider quarantine list")))
        }
        Some(true) if !json => {
            print("all events were delivered\n")?;
            Ok(ExitCode::SUCCESS)
        }
        _ => Ok(ExitCode::SUCCESS),
    }
}

/// Waits until the relay has confirmed the positions of all requests. Returns false on timeout.
async fn wait_for_relay(
    admin: &Admin,
    target: &RelayTarget,
    requests: Range<Lsn>,
    asked: u64,
    wait: Duration,
) -> anyhow::Result<bool> {
    let deadline = Instant::now() + wait;
    let mut progress = Progress::begin("events sent (estimated)", asked);
    loop {
        let confirmed = admin.confirmed(target).await?.unwrap_or_default();
        if confirmed >= requests.end {
            return Ok(true);
        }
        progress.set_done(estimate_sent(asked, &requests, confirmed));
        let now = Instant::now();
        if now >= deadline {
            return Ok(false);
        }
        tokio::time::sleep(POLL_INTERVAL.min(deadline - now)).await;
    }
}

/// Estimates how many of the events lie before `position`, assuming that they are of equal size.
fn estimate_sent(events: u64, requests: &Range<Lsn>, position: Lsn) -> u64 {
    let passed = u128::from(position.0.saturating_sub(requests.start.0));
    let all = u128::from(requests.end.0.saturating_sub(requests.start.0)).max(1);
    u64::try_from(u128::from(events) * passed / all).unwrap_or(events)
}
