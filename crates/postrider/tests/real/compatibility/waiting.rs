//! Spilled, scheduled and cancelled events: how a release leaves them, and what must become of them after an upgrade.
//!
//! They have the aggregate type `waiting` and a queue of their own, so that they do not disturb the rest of the scenario.

pub(super) mod erasure;
mod timers;

use anyhow::{Result, ensure};
use testenv::consumer::{Queue, QueueKind, Value};
use testenv::eventually;

use super::interface::Interface;
use crate::support::{LIMIT, TestEnv, expect};

/// More than the buffer of the relay in [`leave`] holds.
const SPILLED: usize = 30;

/// Each aggregate id of the type $1 with the state of its rows and their number.
const STATES: &str = "
select coalesce(string_agg(concat_ws(' ', aggregate_id, state, count), ', ' order by aggregate_id, state), '')
from (select aggregate_id, state, count(*) from postrider.quarantine
  where aggregate_type = $1 and state <> 'delivered' group by 1, 2) q";

/// Declares the queue to which these events are routed.
pub(super) async fn declare_queue(env: &TestEnv, arguments: &[(&str, Value)]) -> Result<Queue> {
    Queue::declare(env.queue.url(), &env.scope.named("waiting"), QueueKind::Classic, arguments).await
}

/// The arguments of `emit` that add a header and route an event to that queue.
pub(super) fn route(env: &TestEnv) -> String {
    format!(
        "headers => '{{\"tenant\": \"a\"}}', exchange => '', routing_key => '{}'",
        env.scope.named("waiting")
    )
}

/// Leaves the [`timers`], the [`erasure`], and the events of these aggregates in the quarantine table:
///
/// - `spilled` was rejected by a full queue.
/// - `overdue` becomes due soon after the recording, and `pending` only in the year 2200.
/// - `cancelled` and `withdrawn` are due with `overdue`. The relay has seen the cancellation of only the first.
pub(super) async fn leave(env: &TestEnv, interface: &mut Interface) -> Result<()> {
    let rejects = [("x-max-length", Value::Long(0)), ("x-overflow", Value::Text("reject-publish".into()))];
    let queue = declare_queue(env, &rejects).await?;
    let settings = [
        ("limits.in_flight_events", "20"),
        ("limits.spill_bytes", "1000000"),
        // A released row of the scenario is unroutable, and must stay released.
        ("retry.attempts", "100"),
        ("limits.drain_timeout_ms", "100"),
    ];
    let program =
        settings.into_iter().fold(env.admin.clone(), |program, (key, value)| program.set(key, value));
    let mut relay = program.run()?;
    relay.wait_ready(LIMIT).await?;
    let route = route(env);
    env.execute(&format!(
        "select postrider.emit('waiting', 'spilled', 'placed', to_json(n), {route}) from generate_series(1, {SPILLED}) n;
         select postrider.emit('waiting', name, 'reminder', to_json(name), {route},
             due_at => case name when 'pending' then '2200-01-01' else now() + interval '5 minutes' end)
         from unnest(array['overdue', 'pending', 'cancelled', 'withdrawn']) name"
    ))
    .await?;
    let cancel =
        |name| format!("select postrider.cancel(id) from postrider.outbox where aggregate_id = '{name}'");
    env.execute(&cancel("cancelled")).await?;
    let states = format!(
        "cancelled cancelled 1, overdue scheduled 1, pending scheduled 1, spilled waiting {SPILLED}, withdrawn scheduled 1"
    );
    wait_states(env, "waiting", &states).await?;
    timers::leave(env).await?;
    let can_erase = erasure::is_supported(env).await?;
    if can_erase {
        erasure::store_event(env).await?;
    }
    interface.add_json("scheduled list", &env.admin.expect(&["scheduled", "list", "--json"]).await?)?;
    relay.terminate(LIMIT).await?;
    if can_erase {
        erasure::leave(env, interface).await?;
    }
    env.execute(&cancel("withdrawn")).await?;
    wait_states(env, "waiting", &states).await?;
    queue.delete().await
}

/// Whether a loaded dump has events of this aggregate type.
pub(super) async fn is_recorded(env: &TestEnv, aggregate_type: &str) -> Result<bool> {
    Ok(!states(env, aggregate_type).await?.is_empty())
}

/// Runs a relay, which must send the spilled events in order and each scheduled event that is not cancelled or erased.
pub(super) async fn expect_completion(env: &TestEnv) -> Result<()> {
    // This changes nothing unless the clock is behind that of the recording.
    env.execute(
        "update postrider.quarantine set due_at = now() where due_at > now() and due_at < '2199-01-01';
         set local postrider.correct_timers = on;
         update postrider.outbox set due_at = now() where due_at > now() and due_at < '2199-01-01'",
    )
    .await?;
    let has_timers = is_recorded(env, "timer").await?;
    let has_erasure = erasure::is_recorded(env).await?;
    let queue = declare_queue(env, &[]).await?;
    let mut relay = env.start_relay().await?;
    wait_states(env, "waiting", "cancelled cancelled 1, pending scheduled 1, withdrawn cancelled 1").await?;
    if has_timers {
        timers::replace_pending(env).await?;
    }
    expect(&env.admin, "scheduled send --all", 0).await?;
    wait_states(env, "waiting", "cancelled cancelled 1, withdrawn cancelled 1").await?;
    if has_timers {
        timers::wait_sent(env).await?;
    }
    if has_erasure {
        erasure::emit_later_event(env).await?;
    }
    relay.expect_drain().await?;

    let mut bodies = Vec::new();
    while let Some(message) = queue.take().await? {
        let query =
            format!("select payload::text from postrider.outbox where id = '{}'", message.message_id());
        let body = env.text(&query).await?;
        ensure!(*message.body == *body.as_bytes(), "{message:?} is not {body}");
        ensure!(message.text("tenant") == Some("a"), "{message:?} has lost its header");
        bodies.push(body);
    }
    if has_erasure {
        assert_eq!(bodies.pop().as_deref(), Some(erasure::LATER_BODY));
    }
    let (mut fired, bodies): (Vec<_>, Vec<_>) = bodies.into_iter().partition(|body| body.starts_with('['));
    fired.sort();
    assert_eq!(fired, if has_timers { &timers::EXPECTED_BODIES[..] } else { &[] });
    let (scheduled, spilled): (Vec<_>, Vec<_>) = bodies.into_iter().partition(|body| body.starts_with('"'));
    assert_eq!(scheduled, ["\"overdue\"", "\"pending\""]);
    assert_eq!(spilled, (1..=SPILLED).map(|n| n.to_string()).collect::<Vec<_>>());
    Ok(())
}

async fn states(env: &TestEnv, aggregate_type: &str) -> Result<String> {
    Ok(env.sql.query_one(STATES, &[&aggregate_type]).await?.get(0))
}

pub(super) async fn wait_states(env: &TestEnv, aggregate_type: &str, expected: &str) -> Result<()> {
    let mut found = String::new();
    let waited = eventually(format!("the states {expected}"), LIMIT, async || {
        found = states(env, aggregate_type).await?;
        Ok((found == expected).then_some(()))
    });
    let waited = waited.await;
    waited.map_err(|error| error.context(format!("found the states {found}")))
}
