//! Background work that only the active relay does: pruning the outbox, marking the published rows, counting
//! the quarantine, and looking after scheduled events.
//!
//! Each task has its own connection and is cancelled when the session ends. Its failures do not affect delivery.

mod drop_watch;
mod filter_watch;
mod monitor;
mod outbox_pruner;
mod quarantine_counts;
mod scheduling;
mod sweep;

use std::cell::Cell;
use std::convert::Infallible;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{LocalBoxFuture, join4};
use postrider_postgres::{RelayTarget, Server};
use tokio::sync::watch;
use tokio::time::Instant;

use super::marking::marker::MarkerTask;
use crate::config::Config;
use crate::health::HealthState;
use crate::metrics::Metrics;
use drop_watch::DropWatch;
use filter_watch::FilterWatch;
use monitor::Monitor;

/// Runs the tasks while a session is open.
pub(super) struct Maintenance {
    pub(super) monitor: Monitor,
    /// Whether the warning about a due time without an offset has been logged.
    pub(super) warned_of_offset: bool,
    pub(super) filter_watch: FilterWatch,
    pub(super) drop_watch: DropWatch,
    pub(super) marker: Rc<MarkerTask>,
    context: Rc<Context>,
    /// The server of the open session.
    server: Option<Server>,
    running: Option<LocalBoxFuture<'static, ()>>,
}

/// The settings and state of the tasks, which outlive a session.
struct Context {
    config: Config,
    target: RelayTarget,
    health_state: Arc<HealthState>,
    next_prune: Cell<Instant>,
    /// The number of quarantined events according to the state machine; `None` until the session has loaded it.
    quarantine_total: watch::Sender<Option<u64>>,
}

impl Maintenance {
    pub(super) fn new(
        config: &Config,
        target: RelayTarget,
        health_state: Arc<HealthState>,
        metrics: &Arc<Metrics>,
    ) -> Self {
        let (next_prune, quarantine_total) = (Cell::new(Instant::now()), watch::Sender::new(None));
        let marker = Rc::new(MarkerTask::new(config, &target, &health_state, metrics));
        let (config, filter_watch) = (config.clone(), FilterWatch::new(&target));
        let monitor = Monitor::new(&config);
        let context = Context { config, target, health_state, next_prune, quarantine_total };
        Self {
            monitor,
            warned_of_offset: false,
            filter_watch,
            marker,
            drop_watch: DropWatch::default(),
            server: None,
            context: Rc::new(context),
            running: None,
        }
    }

    pub(super) fn on_session_start(&mut self, server: Server) {
        let (context, marker) = (Rc::clone(&self.context), Rc::clone(&self.marker));
        self.server = Some(server.clone());
        self.running = Some(Box::pin(async move {
            let prune = outbox_pruner::run(&context, &server);
            let mark = marker.run(&server);
            let count = quarantine_counts::run(&context, &server);
            Box::pin(join4(prune, mark, count, scheduling::run(&context, &server))).await;
        }));
    }

    pub(super) fn on_session_end(&mut self) {
        (self.running, self.server) = (None, None);
        self.context.quarantine_total.send_replace(None);
        self.marker.report(None);
    }

    /// Cancels the tasks, and writes the last marks of the open session within `limit`. Describes the rows that are left.
    pub(super) async fn finish(mut self, limit: Duration) -> Option<String> {
        self.running = None;
        match &self.server {
            Some(server) => self.marker.finish(server, limit).await,
            None => self.marker.describe_last_count(),
        }
    }

    pub(super) fn set_quarantine_total(&self, events: u64) {
        self.context.quarantine_total.send_if_modified(|total| total.replace(events) != Some(events));
    }

    /// Makes progress while it is polled, and never returns. Cancel safe.
    pub(super) async fn run(&mut self) -> Infallible {
        if let Some(running) = &mut self.running {
            running.await;
            self.running = None;
        }
        std::future::pending().await
    }
}
