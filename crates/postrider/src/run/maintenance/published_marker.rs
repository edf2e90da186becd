//! Fills `outbox.published_at` in the rows that have been delivered.

use std::time::Duration;

use postrider_postgres::internal::prune;
use postrider_postgres::{Error, Server};
use postrider_relay::RowFilter;
use tokio::time::{Instant, sleep};
use tracing::{debug, warn};

use super::Context;
use crate::config::build;
use crate::run::reuse_or_connect;

/// The minimum pause between two passes.
const PAUSE: Duration = Duration::from_secs(2);

/// While nothing is published or marked, the pause doubles up to this value.
const IDLE_PAUSE_MAX: Duration = Duration::from_secs(300);

/// Periodically sets the `outbox.published_at` column of delivered rows, if that column is configured.
/// Consecutive identical errors are logged only once.
pub(super) async fn run(Context { config, target, health_state, .. }: &Context, server: &Server) {
    if config.outbox.published_at().is_none() {
        return;
    }
    let filter = RowFilter::new(build::mapping(config));
    let (mut connection, mut last_error) = (None, None);
    let published = || health_state.read().relay.as_ref().map(|relay| relay.counters.published);
    let mut idle_pause = PAUSE;
    loop {
        let (started, published_before) = (Instant::now(), published());
        let pass = async {
            let admin = reuse_or_connect(connection.take(), server).await?;
            let rows = prune::mark_published(&admin, target, filter.as_ref()).await?;
            debug!(rows, "marked outbox rows as published");
            connection = Some(admin);
            Ok::<_, Error>(rows)
        };
        let result = pass.await;
        let is_idle = matches!(result, Ok(0));
        let error = result.err().map(|error| error.to_string());
        if let Some(error) = error.as_ref().filter(|_| error != last_error) {
            warn!("delivered rows are not being marked as published, retrying: {error}");
        }
        last_error = error;
        // A pass over a table without a suitable index is slow, and should not run continuously.
        sleep(PAUSE.max(started.elapsed())).await;
        while is_idle && published() == published_before && started.elapsed() < idle_pause {
            sleep(PAUSE).await;
        }
        idle_pause = if is_idle && published() == published_before {
            IDLE_PAUSE_MAX.min(idle_pause * 2)
        } else {
            PAUSE
        };
    }
}
