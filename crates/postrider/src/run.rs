//! `postrider run`: everything is set up, the shell turns until SIGTERM or SIGINT, everything is closed.

mod canary;
mod log_messages;
pub(crate) mod main_loop;
mod outbox_pruner;
mod quarantine_counts;
mod quarantine_worker;
mod replication;
mod systemd;

use std::process::ExitCode;
use std::sync::Arc;

use anyhow::Context as _;
use tracing::{error, info};

use crate::config::Loaded;
use crate::config::build;
use crate::http;
use crate::http::health::Board;
use crate::http::metrics::Metrics;
use crate::http::page::Page;
use crate::logs::recent::Recent;
use crate::run::main_loop::{End, Shell};
use crate::run::systemd::Service;
use crate::signals::Signals;

/// Runs the relay until SIGTERM or SIGINT, or until something that only a person can mend.
pub(crate) async fn run(loaded: Loaded, recent: Recent) -> anyhow::Result<ExitCode> {
    let page = Page::new(&loaded, recent);
    let config = loaded.config;
    let server = build::server(&config)?;
    let subject = build::subject(&config)?;
    let publisher = build::publisher(&config)?;
    let relay = build::relay(&config)?;
    let signals = Signals::listen().context("listen for signals")?;
    let board = Arc::new(Board::new());
    let metrics = Arc::new(Metrics::new(&config.postgres.slot));
    // Before the slot is touched: a port in use is most likely another relay, or a wrong configuration.
    let pages = http::listen(&config, Arc::clone(&board), Arc::clone(&metrics), page).await?;
    let canary = canary::start(&config, &server, &board, &metrics)?;

    info!(
        slot = config.postgres.slot,
        postgres = server.redacted(),
        exchange = config.rabbitmq.exchange,
        "postrider {} starts",
        env!("CARGO_PKG_VERSION")
    );
    let service = Service::follow(&board);
    let shell = Shell::new(&config, server, subject, publisher, relay, board, metrics);
    let end = Box::pin(shell.run(signals)).await;
    service.end().await;
    drop((pages, canary));
    Ok(match end {
        End::Drained { repeat: 0 } => {
            info!("drained: every delivered event is reported to the slot");
            ExitCode::SUCCESS
        }
        End::Drained { repeat } => {
            info!(
                events = repeat,
                "stopped: so many delivered events were not reported to the slot and may be delivered again"
            );
            ExitCode::SUCCESS
        }
        End::Stopped(stop) => {
            error!("{stop}");
            ExitCode::FAILURE
        }
    })
}
