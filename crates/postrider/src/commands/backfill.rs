//! Sends the rows that come before all that the slot streams, by the whole relay, and ends.

use std::convert::Infallible;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use postrider_postgres::{Admin, Sent, Subject};

use crate::config::Config;
use crate::config::build;
use crate::http::health::Board;
use crate::http::metrics::Metrics;
use crate::output::progress::Progress;
use crate::output::table::{note, say};
use crate::run::main_loop::{End, Shell};
use crate::signals::Signals;

/// Sends what is left of the list; exit code 1 if something still is.
pub(super) async fn send(config: &Config, admin: &Admin, subject: &Subject) -> anyhow::Result<ExitCode> {
    let Some(Sent { rows, sent }) = admin.inspect(subject).await?.existing() else {
        return Ok(ExitCode::SUCCESS);
    };
    let board = Arc::new(Board::new());
    if sent < rows {
        let signals = Signals::listen().context("listen for signals")?;
        let shell = Shell::new(
            config,
            build::server(config)?,
            subject.clone(),
            build::publisher(config)?,
            build::relay(config)?,
            Arc::clone(&board),
            Arc::new(Metrics::new(&config.postgres.slot)),
        );
        let end = tokio::select! {
            end = Box::pin(shell.sending().run(signals)) => end,
            never = follow(&board, rows - sent) => match never {},
        };
        if let End::Stopped(stop) = end {
            return Err(postrider_postgres::Error::Stop(stop).into());
        }
    }
    match admin.inspect(subject).await?.existing() {
        Some(now) if !now.is_all() => {
            note(&format!(
                "postrider: {} of {rows} existing rows are sent; the same command goes on with the rest",
                now.sent
            ));
            Ok(ExitCode::FAILURE)
        }
        _ => {
            admin.end_existing(subject).await?;
            let quarantined = quarantined(&board);
            if quarantined == 0 {
                say(&format!("existing rows: {rows} sent\n"))?;
            } else {
                let sent = rows.saturating_sub(quarantined);
                say(&format!(
                    "existing rows: {sent} sent, {quarantined} in quarantine (postrider quarantine list)\n"
                ))?;
            }
            Ok(ExitCode::SUCCESS)
        }
    }
}

/// How many rows went to quarantine since this process began.
fn quarantined(board: &Board) -> u64 {
    board.read().relay.as_ref().map_or(0, |relay| relay.counters.quarantined.values().sum())
}

/// How often the sending is looked at.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// Shows how far the relay is, for as long as it runs.
async fn follow(board: &Board, rows: u64) -> Infallible {
    let mut progress = Progress::begin("existing rows sent", rows);
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let settled =
            board.read().relay.as_ref().map_or(0, |relay| relay.counters.published + relay.counters.unrouted);
        progress.reach((settled + quarantined(board)).min(rows));
    }
}
