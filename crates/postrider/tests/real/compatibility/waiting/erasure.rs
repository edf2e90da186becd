//! An erasure: how a release leaves it, and what it must mean after an upgrade.
//!
//! Its events have the aggregate type `person`, and share the queue and the relay of the other waiting events.

use anyhow::Result;

use super::{Interface, route, wait_states};
use crate::support::TestEnv;

/// The body of the event that [`emit_later_event`] writes.
pub(super) const LATER_BODY: &str = "\"after the erasure\"";

async fn emit(env: &TestEnv, body: &str, due_at: &str) -> Result<()> {
    let route = route(env);
    env.execute(&format!(
        "select postrider.emit('person', '7', 'moved', '{body}', {route}, due_at => {due_at})"
    ))
    .await
}

pub(super) async fn is_supported(env: &TestEnv) -> Result<bool> {
    Ok(env.text("select (to_regproc('postrider.erase_unstored') is not null)::text").await? == "true")
}

/// Makes the running relay store an event that becomes due soon after the recording.
pub(super) async fn store_event(env: &TestEnv) -> Result<()> {
    emit(env, "\"stored\"", "now() + interval '5 minutes'").await?;
    wait_states(env, "person", "7 scheduled 1").await
}

/// Erases the stored event, and another one that the stopped relay has not read.
pub(super) async fn leave(env: &TestEnv, interface: &mut Interface) -> Result<()> {
    emit(env, "\"unread\"", "null").await?;
    let report = env.admin.expect(&["erase", "--aggregate", "person/7", "--yes", "--json"]).await?;
    interface.add_json("erase", &report)
}

/// Whether a loaded dump has the erasure.
pub(in crate::compatibility) async fn is_recorded(env: &TestEnv) -> Result<bool> {
    Ok(env.text("select exists (select from postrider.command where argument ? 'erasure')::text").await?
        == "true")
}

/// Writes an event of the erased aggregate, to which the recorded erasure must not apply.
pub(super) async fn emit_later_event(env: &TestEnv) -> Result<()> {
    emit(env, LATER_BODY, "null").await?;
    env.wait_acknowledged().await.map(drop)
}
