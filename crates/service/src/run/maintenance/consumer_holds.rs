//! Counts the consumers that held back the last attempt to prune, whether this relay or a command made it.

use std::time::Duration;

use postrider_postgres::{Admin, Error, Server, consumers};
use tokio::time::sleep;
use tracing::debug;

use super::Context;

const PAUSE: Duration = Duration::from_secs(60);

pub(super) async fn run(context: &Context, server: &Server) {
    while !context.config.consumers.is_empty() {
        let count = async { update(context, &Admin::connect(server).await?).await };
        if let Err(error) = Box::pin(count).await {
            debug!("the consumers that hold pruning back were not counted: {error}");
        }
        sleep(PAUSE).await;
    }
}

pub(super) async fn update(context: &Context, admin: &Admin) -> Result<(), Error> {
    let records = consumers::recorded(admin, context.target.slot()).await?;
    context
        .metrics
        .set_consumers_holding(records.iter().filter(|record| record.holds_back.is_some()).count());
    Ok(())
}
