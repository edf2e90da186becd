//! Asks the running relay whether an aggregate or a route keeps it from reading.

use super::finding::{Finding, Level};
use super::list::Code;
use crate::commands::status::local_relay_status;
use crate::config::Config;

/// Reports nothing if no relay answers at `http.listen`, because `doctor` also runs before the first start.
pub(super) async fn check(config: &Config) -> Option<Finding> {
    let relay = local_relay_status(config).await.ok()?;
    let paused = relay.paused?;
    let finding = Finding::broker(Code::ReadingPaused, Level::Warning, paused.describe(), "");
    Some(finding.fixes(paused.remedies(&relay.spilled.unwrap_or_default())))
}
