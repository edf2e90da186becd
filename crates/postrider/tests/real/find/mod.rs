//! `postrider find`, and the commands that resolve what it finds. All of them run with the operator's role.

mod consumers;
mod decisions;
mod erase;
mod extended;
mod failing_route;
mod json;
mod resend;
mod selections;
mod states;
mod unread;
mod verify;
mod versions;

use anyhow::{Context as _, Result};
use serde_json::Value;
use testenv::eventually;
use testenv::relay::Program;

use crate::support::{LIMIT, MARKER, TestEnv, expect};

/// Creates a login role that is only a member of `postrider_operator`, and configures the binary to use it.
async fn operator(env: &TestEnv) -> Result<Program> {
    let (role, password) = (env.scope.named("operator"), testenv::postgres::fast_password("relay-secret"));
    env.execute(&format!("create role {role} login password '{password}' in role OPERATOR_ROLE")).await?;
    Ok(env.admin.clone().set("postgres.url", env.scope.postgres_url(&role, "relay-secret")))
}

/// Commits an event of an order and returns its id. `more` are further arguments of `emit`.
async fn emit(env: &TestEnv, order: &str, event_type: &str, more: &str) -> Result<String> {
    env.text(&format!(
        "select postrider.emit('order', '{order}', '{event_type}', '\"{MARKER}\"' {more})::text"
    ))
    .await
}

async fn find(program: &Program, args: &str) -> Result<Vec<Value>> {
    Ok(serde_json::from_str(&expect(program, &format!("find {args} --json"), 0).await?.0)?)
}

/// Waits until `find` reports these states. An open transaction of another test delays the proof of a delivery.
async fn wait_found(program: &Program, args: &str, states: &[&str]) -> Result<Vec<Value>> {
    let mut last = Vec::new();
    let waited = eventually(format!("find {args} to report {states:?}"), LIMIT, async || {
        last = find(program, args).await?;
        Ok(last.iter().map(|event| &event["state"]).eq(states).then_some(()))
    });
    waited.await.with_context(|| format!("found {last:#?}"))?;
    Ok(last)
}
