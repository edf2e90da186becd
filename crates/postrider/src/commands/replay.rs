//! `postrider replay`: events of the outbox table, sent again by the relay with their own ids.

use std::ops::Range;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use postrider_postgres::{Admin, Subject};
use postrider_relay::Lsn;
use serde::Serialize;

use crate::cli::Replay;
use crate::config::Config;
use crate::config::build;
use crate::output::progress::Progress;
use crate::output::table::{self, note, say};

/// How often the slot is looked after.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// What is printed with `--json`.
#[derive(Serialize)]
struct Document {
    /// Events that are meant.
    events: usize,
    /// Those that were asked for: 0 with `--dry-run`, and without those that were deleted meanwhile.
    asked: u64,
    /// Where the log ended behind the last; null if nothing was asked for.
    end_lsn: Option<String>,
    /// The slot has passed that: each is delivered or parked. Null without waiting.
    settled: Option<bool>,
    /// Those that could not be delivered; null without waiting.
    parked: Option<u64>,
}

/// Asks for the events, waits, and tells.
pub(crate) async fn replay(config: &Config, replay: &Replay) -> anyhow::Result<ExitCode> {
    let meaning = replay.meaning()?;
    let subject = build::subject(config)?;
    let admin = Admin::connect(&build::server(config)?).await?;
    let found = admin.replayed(&subject, &build::mapping(config)?.columns, &meaning).await?;
    let json = replay.output.json;
    let mut document = Document { events: found.len(), asked: 0, end_lsn: None, settled: None, parked: None };
    if found.is_empty() || replay.dry_run {
        if json {
            return table::print_json(&document);
        }
        say(&format!("{} in the outbox\n", events(found.len() as u64)))?;
        return Ok(ExitCode::SUCCESS);
    }
    admin.is_heard(&subject).await?;
    let before = admin.log_end().await?;
    let mut progress = Progress::begin("events asked for", found.len() as u64);
    let mut tell = |asked| progress.reach(asked);
    let (asked, end) = admin.replay(&subject, &found, replay.exchange.as_deref(), &mut tell).await?;
    drop(progress);
    (document.asked, document.end_lsn) = (asked, Some(end.to_string()));
    if !json {
        say(&format!("asked the relay to send {} again\n", events(asked)))?;
    }
    if let Some(wait) = replay.waiting.limit() {
        document.settled = Some(settled(&admin, &subject, before..end, asked, wait).await?);
        document.parked = Some(admin.replays_parked(&subject, before).await?);
    }
    if json {
        table::print_json(&document)?;
    }
    match document.settled {
        Some(false) => {
            note(
                "postrider: not known yet what became of them: the slot has not passed them. Do not ask again: a relay that \
                 runs has sent them, or will, and an earlier event that waits may be all that holds the slot; see postrider \
                 status and postrider quarantine list",
            );
            Ok(ExitCode::FAILURE)
        }
        Some(true) if document.parked > Some(0) => {
            let parked = events(document.parked.unwrap_or_default());
            note(&format!("postrider: {parked} could not be delivered: see postrider quarantine list"));
            Ok(ExitCode::FAILURE)
        }
        Some(true) if !json => {
            say("each is delivered\n")?;
            Ok(ExitCode::SUCCESS)
        }
        _ => Ok(ExitCode::SUCCESS),
    }
}

/// Waits until the slot has passed the requests, which stand in this part of the log.
async fn settled(
    admin: &Admin,
    subject: &Subject,
    log: Range<Lsn>,
    asked: u64,
    wait: Duration,
) -> anyhow::Result<bool> {
    let deadline = Instant::now() + wait;
    let mut progress = Progress::begin("events sent, by the slot's position", asked);
    loop {
        let confirmed = admin.confirmed(subject).await?.unwrap_or_default();
        if confirmed >= log.end {
            return Ok(true);
        }
        progress.reach(share(asked, &log, confirmed));
        let now = Instant::now();
        if now >= deadline {
            return Ok(false);
        }
        tokio::time::sleep(LOOK_EVERY.min(deadline - now)).await;
    }
}

/// How many of so many events stand before this position, if all are of one size.
fn share(events: u64, log: &Range<Lsn>, position: Lsn) -> u64 {
    let passed = u128::from(position.0.saturating_sub(log.start.0));
    let all = u128::from(log.end.0.saturating_sub(log.start.0)).max(1);
    u64::try_from(u128::from(events) * passed / all).unwrap_or(events)
}

fn events(count: u64) -> String {
    format!("{count} event{}", if count == 1 { "" } else { "s" })
}
