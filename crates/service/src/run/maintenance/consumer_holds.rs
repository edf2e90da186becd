//! Counts the consumers that held back the last attempt to prune, whether this relay or a command made it.

use std::time::Duration;

use postrider_postgres::{Admin, Error, Server, consumers};
use tokio::time::sleep;
use tracing::debug;

use super::Context;

const PAUSE: Duration = Duration::from_secs(60);
/// Without sections of its own, the relay only reports what a job with another configuration has found.
const LONG_PAUSE: Duration = Duration::from_mins(15);

pub(super) async fn run(context: &Context, server: &Server) {
    loop {
        if context.config.consumers.is_empty() {
            sleep(LONG_PAUSE).await;
        }
        let count = async { update(context, &Admin::connect(server).await?).await };
        if let Err(error) = Box::pin(count).await {
            debug!("the consumers that hold pruning back were not counted: {error}");
        }
        sleep(PAUSE).await;
    }
}

/// A relay that prunes is also held back by a recorded consumer that its configuration lacks.
pub(super) async fn update(
    Context { config, target, metrics, .. }: &Context,
    admin: &Admin,
) -> Result<(), Error> {
    let is_described = |name: &str| config.consumers.iter().any(|consumer| consumer.name == name);
    let records = consumers::recorded(admin, target.slot()).await?;
    let holding = records.iter().filter(|record| {
        record.holds_back.is_some()
            || config.prune.older_than.is_some() && !is_described(&record.description.name)
    });
    metrics.set_consumers_holding(holding.count());
    Ok(())
}
