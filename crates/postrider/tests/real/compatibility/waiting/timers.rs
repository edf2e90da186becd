//! Timers: how a release leaves them, and what must become of them after an upgrade.
//!
//! They have the aggregate type `timer`, and share the queue and the relay of the other waiting events.

use anyhow::Result;

use super::{route, wait_states};
use crate::support::TestEnv;

const RECORDED: &str =
    "cancelled cancelled 1, pending scheduled 1, replaced cancelled 1, replaced scheduled 1";

/// The bodies that [`replace_pending`] leaves to be sent, sorted.
pub(super) const EXPECTED_BODIES: [&str; 2] = ["[\"pending\", 2]", "[\"replaced\", 2]"];

/// A statement that sets the timer of the aggregate `name`. The body has that name and the version.
fn schedule(env: &TestEnv, name: &str, version: u32, due_at: &str) -> String {
    format!(
        "select postrider.schedule('timer', '{name}', 'reminder', '[\"{name}\", {version}]', {due_at},
             name => 'first reminder', {});",
        route(env)
    )
}

/// Leaves a pending, a replaced and a cancelled timer, if the release has timers. The events that must not be sent
/// become due soon after the recording. A relay must be running.
pub(super) async fn leave(env: &TestEnv) -> Result<()> {
    if env.text("select (to_regproc('postrider.schedule') is null)::text").await? == "true" {
        return Ok(());
    }
    let (soon, late) = ("now() + interval '5 minutes'", "'2200-01-01'");
    for (name, due_at) in [("pending", late), ("replaced", soon), ("cancelled", soon)] {
        env.execute(&schedule(env, name, 1, due_at)).await?;
    }
    wait_states(env, "timer", "cancelled scheduled 1, pending scheduled 1, replaced scheduled 1").await?;
    env.execute(&schedule(env, "replaced", 2, late)).await?;
    env.execute("select postrider.cancel('timer', 'cancelled', 'first reminder')").await?;
    wait_states(env, "timer", RECORDED).await
}

/// Checks that the recorded timers are unchanged, and that a pending one is still found by its name. A relay must be
/// running.
pub(super) async fn replace_pending(env: &TestEnv) -> Result<()> {
    wait_states(env, "timer", RECORDED).await?;
    env.execute(&schedule(env, "pending", 2, "'2200-01-01'")).await?;
    let replaced = RECORDED.replace("pending scheduled", "pending cancelled 1, pending scheduled");
    wait_states(env, "timer", &replaced).await
}

/// Waits until only the events that were replaced or cancelled are undelivered.
pub(super) async fn wait_sent(env: &TestEnv) -> Result<()> {
    wait_states(env, "timer", "cancelled cancelled 1, pending cancelled 1, replaced cancelled 1").await
}
