//! `postrider_lag_seconds` counts from an event's commit wherever it waits, and ignores events that are old on purpose.

use std::time::{Duration, Instant};

use anyhow::Result;
use testenv::{LIMIT, Link, Protocol, Source, eventually};

use crate::support::{BINARY, RelayProcess, TestEnv};

const LAG: &str = "postrider_lag_seconds";
const IN_FLIGHT: &str = "postrider_in_flight_events";

#[tokio::test]
async fn only_a_backlog_counts_as_lag() -> Result<()> {
    let mut env = TestEnv::new("lag").await?;
    let link = Link::start(env.scope.addresses().rabbitmq_port, Protocol::Amqp)?;
    env.set("rabbitmq.url", &link.through(&env.scope.amqp_url()));
    env.execute(
        "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, occurred_at)
         values ('order', '1', 'placed', now() - interval '1 day')",
    )
    .await?;
    tokio::time::sleep(Duration::from_secs(1)).await;

    link.refuse().await?;
    let mut relay = RelayProcess::start(&env.program)?;
    relay.wait_metric(IN_FLIGHT, &[], 1.0).await?;
    let metrics = relay.metrics().await?;
    let unread = metrics.sum(LAG, &[])? - metrics.sum("postrider_oldest_unconfirmed_seconds", &[])?;
    assert!((1.0..3600.0).contains(&unread), "{unread}");
    link.accept().await?;
    relay.wait_metric(LAG, &[], 0.0).await?;

    // An overdue timer and a replay wait until the link resumes.
    link.stall();
    env.execute("select postrider.schedule('cart', '1', 'abandoned', '{}', now() + interval '0.5 s')")
        .await?;
    eventually("the timer to be overdue", LIMIT, async || {
        Ok((relay.metric("postrider_scheduled_late_seconds").await? > 0.0).then_some(()))
    })
    .await?;
    relay.wait_metric(LAG, &[], 0.0).await?;
    let replayed = Instant::now();
    env.admin.expect(&["replay", "--aggregate", "order/1", "--no-wait"]).await?;
    relay.wait_metric(IN_FLIGHT, &[], 1.0).await?;
    assert!(relay.metric(LAG).await? <= replayed.elapsed().as_secs_f64());
    link.resume();
    relay.expect_drain().await
}

/// Returns once the lag is at least `seconds` while nothing is in flight.
async fn wait_for_lag_before_the_relay(relay: &RelayProcess, seconds: f64) -> Result<()> {
    eventually("a lag without an event in flight", LIMIT, async || {
        let metrics = relay.metrics().await?;
        Ok((metrics.sum(LAG, &[])? >= seconds && metrics.sum(IN_FLIGHT, &[])? < 1.0).then_some(()))
    })
    .await
}

#[tokio::test]
async fn a_slow_or_unreachable_server_counts_as_lag() -> Result<()> {
    let mut env = TestEnv::new("slow_server").await?;
    let link = Link::start(env.scope.addresses().postgres_port, Protocol::Postgres)?;
    env.set("postgres.url", &link.through(&env.relay_url()));
    let mut relay = env.start_relay().await?;
    relay.wait_metric(LAG, &[], 0.0).await?;

    // Each event takes a second to arrive, and is then confirmed at once.
    link.rate(Some(100_000));
    env.execute(
        "do $$ begin for n in 1..100 loop
           insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload)
           values ('order', n::text, 'placed', to_jsonb(repeat('x', 100000)));
           commit;
         end loop; end $$",
    )
    .await?;
    wait_for_lag_before_the_relay(&relay, 2.0).await?;
    let status =
        env.admin.clone().set("http.listen", relay.http_address().await?).output(&["status"]).await?;
    assert!(status.stdout.contains(" s behind the commits"), "{status}");
    link.rate(None);
    relay.wait_metric(LAG, &[], 0.0).await?;

    link.refuse().await?;
    link.cut().await?;
    wait_for_lag_before_the_relay(&relay, 0.5).await?;
    assert!(relay.status().await?["lag_s"].is_null());
    link.accept().await?;
    relay.wait_metric(LAG, &[], 0.0).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn a_new_session_does_not_reset_the_lag() -> Result<()> {
    let env = TestEnv::new("lag_reconnect").await?;
    env.execute("create type mood as enum ('ok'); alter table postrider.outbox add mood mood default 'ok'")
        .await?;
    let mut relay = env.start_relay().await?;

    // The walsender needs this catalog to print the row, so no session receives the event.
    let blocker = env.scope.connect().await?;
    blocker.batch_execute("begin; lock table pg_enum").await?;
    env.execute(
        "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload) values ('order', '1', 'placed', '1')",
    )
    .await?;
    wait_for_lag_before_the_relay(&relay, 3.0).await?;
    let slot = "from pg_replication_slots where database = current_database()";
    let pid: i32 = env.sql.query_one(&format!("select active_pid {slot}"), &[]).await?.get(0);
    env.execute(&format!("select pg_terminate_backend({pid})")).await?;
    eventually("a new session", LIMIT, async || {
        let replaced = env.sql.query(&format!("select {slot} and active_pid <> {pid}"), &[]).await?;
        Ok((!replaced.is_empty() && !relay.status().await?["lag_s"].is_null()).then_some(()))
    })
    .await?;
    let lag = relay.metric(LAG).await?;
    assert!(lag >= 3.0, "{lag}");

    blocker.batch_execute("commit").await?;
    relay.wait_metric(LAG, &[], 0.0).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn a_restart_during_a_recovery_does_not_reset_the_lag() -> Result<()> {
    let scope = TestEnv::scope_with_schema("lag_recovery").await?;
    let mut env = TestEnv::connect(testenv::TestEnv::with_source(scope, BINARY, Source::Wal).await?).await?;
    env.execute(&format!("select pg_drop_replication_slot('{}')", env.name())).await?;
    env.write_event().await?;
    let link = Link::start(env.scope.addresses().rabbitmq_port, Protocol::Amqp)?;
    env.set("rabbitmq.url", &link.through(&env.scope.amqp_url()));
    env.program = env.admin.clone();
    link.refuse().await?;
    let mut relay = RelayProcess::start(&env.program)?;
    relay.wait_metric(IN_FLIGHT, &[], 1.0).await?;
    env.write_event().await?;
    let committed = Instant::now();
    relay.kill().await?;
    tokio::time::sleep(Duration::from_secs(3)).await;

    let mut relay = RelayProcess::start(&env.program)?;
    relay.wait_metric(IN_FLIGHT, &[], 1.0).await?;
    let (waited, lag) = (committed.elapsed().as_secs_f64(), relay.metric(LAG).await?);
    assert!(lag >= waited - 0.5, "{lag} s after {waited} s");
    link.accept().await?;
    relay.wait_metric(LAG, &[], 0.0).await?;
    relay.expect_drain().await
}
