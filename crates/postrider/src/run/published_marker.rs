//! Fills `outbox.published_at` in the background, on a separate connection.
//!
//! Only the active relay marks rows. A failure is logged and does not affect delivery.

use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use postrider_postgres::{Admin, Error, RelayTarget, Server};
use postrider_relay::{MappingSettings, RowFilter};
use tokio::time::{Instant, sleep};
use tracing::{debug, warn};

use crate::config::{Config, build};

/// The minimum pause between two passes.
const PAUSE: Duration = Duration::from_secs(2);

pub(crate) struct PublishedMarker {
    /// `None` if `outbox.published_at` is not set.
    settings: Option<Box<(RelayTarget, MappingSettings)>>,
    running: Option<LocalBoxFuture<'static, Infallible>>,
}

impl PublishedMarker {
    pub(crate) fn new(config: &Config, target: &RelayTarget) -> Self {
        let settings =
            config.outbox.published_at().map(|_| Box::new((target.clone(), build::mapping(config))));
        Self { settings, running: None }
    }

    pub(crate) fn on_session_start(&mut self, server: &Server) {
        if let Some((target, mapping)) = self.settings.as_deref().cloned() {
            self.running = Some(Box::pin(mark_forever(server.clone(), target, RowFilter::new(mapping))));
        }
    }

    pub(crate) fn on_session_end(&mut self) {
        self.running = None;
    }

    /// Makes progress while it is polled, and never returns. Cancel safe.
    pub(crate) async fn run(&mut self) -> Infallible {
        match &mut self.running {
            Some(running) => running.await,
            None => std::future::pending().await,
        }
    }
}

async fn mark_forever(server: Server, target: RelayTarget, filter: Option<RowFilter>) -> Infallible {
    let (mut connection, mut last_error) = (None, None);
    loop {
        let started = Instant::now();
        let pass = async {
            let admin = match connection.take() {
                Some(admin) => admin,
                None => Admin::connect(&server).await?,
            };
            let rows = admin.mark_published(&target, filter.as_ref()).await?;
            debug!(rows, "marked outbox rows as published");
            connection = Some(admin);
            Ok::<_, Error>(())
        };
        let error = pass.await.err().map(|error| error.to_string());
        if let Some(error) = error.as_ref().filter(|_| error != last_error) {
            warn!("delivered rows are not being marked as published, retrying: {error}");
        }
        last_error = error;
        // A pass over a table without a suitable index is slow, and should not run continuously.
        sleep(PAUSE.max(started.elapsed())).await;
    }
}
