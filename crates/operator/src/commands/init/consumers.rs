//! Keeps `init --existing publish` from sending the existing rows past a described consumer.

use anyhow::bail;
use postrider_config::{Config, build};
use postrider_postgres::{Admin, consumers};
use postrider_rabbitmq::queue_length;

/// Fails if a consumer has no queue. One with `history = true` gets the rows from `consumers start` instead.
pub(super) async fn require_queues(config: &Config, admin: &Admin) -> anyhow::Result<()> {
    let records = consumers::recorded(admin, &config.postgres.slot).await?;
    for consumer in config.consumers.iter().filter(|consumer| !consumer.history) {
        let is_applied = records
            .iter()
            .any(|record| record.description.name == consumer.name && !record.patterns.is_empty());
        let problem = match Box::pin(queue_length(&build::publisher(config)?, &consumer.queue)).await {
            Ok(None) => format!("has no queue {:?}", consumer.queue),
            Err(error) if !is_applied => format!("has not been set up (failed to {error})"),
            Ok(Some(_)) | Err(_) => continue,
        };
        bail!(
            "send the existing rows: the consumer {:?} {problem}, so it would miss them. They are kept. Run postrider consumers \
             apply, and then repeat this command",
            consumer.name
        );
    }
    Ok(())
}
