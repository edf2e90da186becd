//! Refuses a comparison whose configuration or tables cannot give the ids of the messages.

use postrider_config::{Config, ConfigError};
use postrider_postgres::{Admin, Marking, RelayTarget, findings, preflight};

use super::doubts::refusal;
use crate::evidence::scan::Scan;

/// Fails if the outbox does not keep the sent events, or cannot give their message ids.
pub fn check_settings(config: &Config) -> Result<(), ConfigError> {
    if matches!(config.outbox.marking(), Some(Marking::Delete)) {
        return Err(refusal(
            "with outbox.delete_published, the outbox no longer has the events that were sent",
        ));
    }
    let mut routes = std::iter::once(config).chain(config.routes.iter().map(|route| &route.config));
    if routes.any(|route| route.message.id.uses("position")) {
        return Err(refusal("message.id contains {position}, which the outbox does not store"));
    }
    Ok(())
}

/// Fails if a table has no ids.
pub fn check_scan(scan: &Scan<'_>) -> Result<(), ConfigError> {
    let Some(table) = scan.table_without_ids() else { return Ok(()) };
    Err(refusal(&format!(
        "the table {table} has no column for outbox.id, so the ids of its messages are not stored"
    )))
}

/// Fails for an unknown relay, whose stored events would all count as missing. Also fails if message ids can collide.
pub async fn check_relay(admin: &Admin, target: &RelayTarget) -> anyhow::Result<()> {
    preflight::require_set_up(admin).await?;
    if preflight::inspect(admin, target).await?.record.is_none() {
        let why = format!("this database has no relay named {:?}; check postgres.slot", target.slot());
        return Err(refusal(&why).into());
    }
    if let Some(collision) = findings::check_message_ids(admin, target).await?.first() {
        let why = format!("an event can count as handled in place of another: {}", collision.what);
        return Err(refusal(&why).into());
    }
    Ok(())
}
