//! `postrider run`: starts the HTTP server and the background tasks, then runs the main loop.

mod canary;
mod log_messages;
pub mod main_loop;
mod maintenance;
mod marking;
mod quarantine_worker;
pub mod recovery;
pub mod source;
mod systemd;

use std::process::ExitCode;
use std::sync::Arc;

use anyhow::Context as _;
use postrider_config::{Loaded, build};
use postrider_postgres::{Admin, Error, Server};
use postrider_terminal::signals::Signals;
use tracing::{error, info, warn};

use self::main_loop::{Exit, MainLoop};
use self::source::recorded::RecordedSource;
use self::systemd::Notifier;
use crate::health::{HealthState, Source};
use crate::http;
use crate::http::page::Page;
use crate::logs::recent::Recent;
use crate::metrics::Metrics;

pub use maintenance::Pruning;

/// Runs the relay until it receives a signal or meets a problem that needs an operator.
pub async fn run(loaded: Loaded, recent: Recent) -> anyhow::Result<ExitCode> {
    let page = Page::new(&loaded, recent);
    let config = loaded.config;
    let server = build::server(&config)?;
    let signals = Signals::listen().context("listen for signals")?;
    let health_state = Arc::new(HealthState::new());
    let metrics = Arc::new(Metrics::new(&config.postgres.slot));
    metrics.set_database(&server);
    let source = RecordedSource::new(&config, &health_state, &metrics)?;
    let main_loop = MainLoop::new(
        &config,
        source,
        Arc::clone(&health_state),
        Arc::clone(&metrics),
        Pruning::AsConfigured,
    )?;
    // Bind before touching the slot: a port in use usually means that a second relay was started by mistake.
    let http_server = http::listen(&config, Arc::clone(&health_state), Arc::clone(&metrics), page).await?;
    let canary = canary::start(&config, &server, &health_state, &metrics)?;

    info!(
        slot = config.postgres.slot,
        postgres = server.redacted(),
        exchange = config.rabbitmq.exchange.to_string(),
        "postrider {} starts",
        env!("CARGO_PKG_VERSION")
    );
    let systemd = Notifier::start(&health_state);
    let exit = Box::pin(main_loop.run(signals)).await;
    drop(canary);
    tokio::join!(systemd.finish(), http_server.finish());
    Ok(match exit {
        Exit::Drained { unacknowledged, marks_left: Some(rows) } => {
            warn!(unacknowledged, "stopped: {rows}");
            ExitCode::SUCCESS
        }
        Exit::Drained { unacknowledged: 0, .. } => {
            match health_state.source() {
                Source::Wal => info!("drained: every delivered event is reported to the slot"),
                Source::Polling(_) => info!("drained: every delivered event is reported to Postgres"),
            }
            ExitCode::SUCCESS
        }
        Exit::Drained { unacknowledged, .. } => {
            info!(
                events = unacknowledged,
                "stopped: some delivered events are not acknowledged and may be delivered again"
            );
            ExitCode::SUCCESS
        }
        Exit::Fatal(mut problem) => {
            config.recover.adapt_fix(&mut problem.cure);
            error!("{problem}");
            ExitCode::FAILURE
        }
    })
}

/// Returns `connection` if there is one, and connects to `server` otherwise.
async fn reuse_or_connect(connection: Option<Admin>, server: &Server) -> Result<Admin, Error> {
    match connection {
        Some(admin) => Ok(admin),
        None => Admin::connect(server).await,
    }
}
