//! Background work that only the active relay does: pruning the outbox, marking the published rows, counting
//! the quarantine, watching the consumers, and looking after scheduled events.
//!
//! Each task has its own connection and is cancelled when the session ends. Its failures do not affect delivery.

mod clock;
mod consumer_holds;
mod consumer_watch;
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

use futures_util::future::{LocalBoxFuture, join3, join5};
use postrider_config::Config;
use postrider_postgres::{RelayTarget, Server};
use tokio::sync::watch;
use tokio::time::Instant;

use self::drop_watch::DropWatch;
use self::filter_watch::FilterWatch;
use self::monitor::Monitor;
use super::marking::marker::MarkerTask;
use crate::health::HealthState;
use crate::metrics::Metrics;

/// Whether the main loop deletes old rows. It does not while a command runs it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Pruning {
    /// It follows `prune.older_than`.
    AsConfigured,
    /// It deletes no row.
    Off,
}

/// Starts the tasks of each session, and keeps what outlives them.
pub(super) struct Maintenance {
    pub(super) monitor: Monitor,
    /// Whether the warning about a due time without an offset has been logged.
    pub(super) warned_of_offset: bool,
    pub(super) filter_watch: FilterWatch,
    pub(super) drop_watch: DropWatch,
    pub(super) marker: Rc<MarkerTask>,
    context: Rc<Context>,
}

/// The tasks of one session. Dropping this value cancels them.
pub(super) struct SessionTasks {
    server: Server,
    marker: Rc<MarkerTask>,
    running: Option<LocalBoxFuture<'static, ()>>,
}

/// The settings and state of the tasks, which outlive a session.
struct Context {
    config: Config,
    target: RelayTarget,
    health_state: Arc<HealthState>,
    metrics: Arc<Metrics>,
    pruning: Pruning,
    next_prune: Cell<Instant>,
    /// Whether the last attempt to prune failed or was held back.
    is_pruning_stopped: Cell<bool>,
    /// The number of quarantined events according to the state machine; `None` until the session has loaded it.
    quarantine_total: watch::Sender<Option<u64>>,
}

impl Maintenance {
    pub(super) fn new(
        config: &Config,
        target: RelayTarget,
        health_state: Arc<HealthState>,
        metrics: &Arc<Metrics>,
        pruning: Pruning,
    ) -> Self {
        let (next_prune, quarantine_total) = (Cell::new(Instant::now()), watch::Sender::new(None));
        let marker = Rc::new(MarkerTask::new(config, &target, &health_state, metrics));
        let (config, filter_watch) = (config.clone(), FilterWatch::new(&target));
        let monitor = Monitor::new(&config);
        let context = Context {
            config,
            target,
            health_state,
            metrics: Arc::clone(metrics),
            pruning,
            next_prune,
            is_pruning_stopped: Cell::new(false),
            quarantine_total,
        };
        Self {
            monitor,
            warned_of_offset: false,
            filter_watch,
            marker,
            drop_watch: DropWatch::default(),
            context: Rc::new(context),
        }
    }

    pub(super) fn start_session(&self, session_server: Server) -> SessionTasks {
        let (context, marker) = (Rc::clone(&self.context), Rc::clone(&self.marker));
        let server = session_server.clone();
        let running = Box::pin(async move {
            let prune = join3(
                outbox_pruner::run(&context, &server),
                consumer_holds::run(&context, &server),
                consumer_watch::run(&context, &server),
            );
            let mark = marker.run(&server);
            let count = quarantine_counts::run(&context, &server);
            Box::pin(join5(prune, mark, count, scheduling::run(&context, &server), clock::run(&server)))
                .await;
        });
        SessionTasks { server: session_server, marker: Rc::clone(&self.marker), running: Some(running) }
    }

    /// Withdraws the counts that only an active relay knows. Call it when a session has ended.
    pub(super) fn withdraw_counts(&self) {
        self.context.quarantine_total.send_replace(None);
        self.marker.report(None);
        self.context
            .health_state
            .update_peers(|peers| (peers.consumers, peers.is_pruning_stopped) = (None, false));
        self.context.metrics.set_consumers_holding(0);
        self.context.metrics.set_pruning_stopped(false);
    }

    pub(super) fn set_quarantine_total(&self, events: u64) {
        self.context.quarantine_total.send_if_modified(|total| total.replace(events) != Some(events));
    }
}

impl SessionTasks {
    /// Cancels the tasks, and writes the last marks within `limit`. Describes the rows that are left.
    pub(super) async fn finish(mut self, limit: Duration) -> Option<String> {
        self.running = None;
        self.marker.finish(&self.server, limit).await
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
