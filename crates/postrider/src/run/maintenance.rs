//! Background work that only the active relay does: pruning the outbox, filling `outbox.published_at`, counting
//! the quarantine, and looking after scheduled events.
//!
//! Each task has its own connection and is cancelled when the session ends. Its failures do not affect delivery.

mod monitor;
mod outbox_pruner;
mod published_marker;
mod quarantine_counts;
mod scheduling;
mod sweep;

use std::cell::Cell;
use std::convert::Infallible;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::{LocalBoxFuture, join4};
use postrider_postgres::{RelayTarget, Server};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::config::Config;
use crate::health::HealthState;
use monitor::Monitor;

/// Runs the tasks while a session is open.
pub(super) struct Maintenance {
    pub(super) monitor: Monitor,
    /// Whether the warning about a due time without an offset has been logged.
    pub(super) warned_of_offset: bool,
    context: Rc<Context>,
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
    pub(super) fn new(config: &Config, target: RelayTarget, health_state: Arc<HealthState>) -> Self {
        let (next_prune, quarantine_total) = (Cell::new(Instant::now()), watch::Sender::new(None));
        let context = Context { config: config.clone(), target, health_state, next_prune, quarantine_total };
        Self {
            monitor: Monitor::new(config),
            warned_of_offset: false,
            context: Rc::new(context),
            running: None,
        }
    }

    pub(super) fn on_session_start(&mut self, server: Server) {
        let context = Rc::clone(&self.context);
        self.running = Some(Box::pin(async move {
            let prune = outbox_pruner::run(&context, &server);
            let mark = published_marker::run(&context, &server);
            let count = quarantine_counts::run(&context, &server);
            Box::pin(join4(prune, mark, count, scheduling::run(&context, &server))).await;
        }));
    }

    pub(super) fn on_session_end(&mut self) {
        self.running = None;
        self.context.quarantine_total.send_replace(None);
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
