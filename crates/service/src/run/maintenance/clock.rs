//! Records the progress of time in the database, so that `prune` can tell when a row was written however seldom it runs.

use std::time::Duration;

use postrider_postgres::{Admin, Server, prune};
use tokio::time::sleep;
use tracing::debug;

/// A row can be kept this much longer than its retention period.
const PAUSE: Duration = Duration::from_secs(600);

pub(super) async fn run(server: &Server) {
    loop {
        sleep(PAUSE).await;
        let record = async { prune::record_time(&Admin::connect(server).await?).await };
        if let Err(error) = Box::pin(record).await {
            debug!("the time was not recorded: {error}");
        }
    }
}
