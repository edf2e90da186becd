//! Explains why the relay does not stream large transactions.

use postrider_config::Config;
use postrider_postgres::source::{Obstacle, streaming_obstacle};
use postrider_postgres::{Admin, Inspection, RelayTarget};

use super::finding::{Finding, Level};
use super::list::Code;

/// Says nothing about a relay that polls, has streaming turned off, or cannot start.
pub(super) async fn check(
    admin: &Admin,
    target: &RelayTarget,
    config: &Config,
    inspection: &Inspection,
) -> Option<Finding> {
    if !config.postgres.streaming || inspection.slot.is_none() || inspection.check(target).is_err() {
        return None;
    }
    let obstacle = if config.outbox.message_prefix.is_empty() {
        Box::pin(streaming_obstacle(admin, target, inspection)).await?
    } else {
        Obstacle::LogicalMessages
    };
    let what = "large transactions are read at their commit, and not streamed";
    Some(Finding::postgres(Code::NotStreamed, Level::Note, what, obstacle.to_string()))
}
