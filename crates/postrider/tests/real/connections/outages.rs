//! The relay waits when a server is unreachable or the broker rejects it. It logs the reason once, reports
//! that it is not ready, and recovers without a restart.

use std::time::Duration;

use anyhow::Result;
use testenv::Scope;
use testenv::relay::Program;

use crate::support::{LIMIT, RelayProcess, TestEnv, assert_no_secrets, observe_for};

/// Starts a relay and checks that it waits for the broker, with all `phrases` in its log and status.
async fn expect_wait(program: &Program, phrases: &[&str]) -> Result<RelayProcess> {
    let mut relay = RelayProcess::start(program)?;
    let line = relay.wait_log("no connection to RabbitMQ, reconnecting", LIMIT).await?;
    for part in phrases {
        assert!(line.contains(part), "expected {part:?} in {line}");
    }
    relay.wait_reason("broker", LIMIT).await?;
    // Further connection attempts must not repeat the log line.
    observe_for(Duration::from_secs(1)).await;
    assert_eq!(relay.count_lines("no connection to RabbitMQ, reconnecting"), 1, "{}", relay.log_text());
    assert_eq!(relay.get("/livez").await?.status, 200);
    let status = relay.status().await?;
    assert!(
        phrases.iter().all(|part| status["detail"].as_str().is_some_and(|detail| detail.contains(part))),
        "{status}"
    );
    Ok(relay)
}

async fn expect_recovery(env: &TestEnv, mut relay: RelayProcess) -> Result<()> {
    relay.wait_ready(LIMIT).await?;
    let id = env.write_event().await?;
    env.wait_message(&id).await?;
    relay.expect_drain().await
}

fn with_fast_retries(env: &TestEnv) -> Program {
    env.program.clone().set("retry.max_ms", "200")
}

#[tokio::test]
async fn relay_recovers_from_a_wrong_broker_password() -> Result<()> {
    let env = TestEnv::new("broker password").await?;
    let (ctl, user) = (env.scope.ctl(), env.name());
    ctl.add_user(user, "wr0ng-secret").await?;
    ctl.set_permissions("/", user, [".*", ".*", ".*"]).await?;
    let url = env.scope.amqp_url_for(user, "br0ker-secret");
    let phrases = format!("as {user:?}");
    let relay =
        expect_wait(&with_fast_retries(&env).set("rabbitmq.url", url), &["403", "ACCESS_REFUSED", &phrases])
            .await?;
    assert_no_secrets(&relay.log_text());
    ctl.run(&["change_password", user, "br0ker-secret"]).await?;
    expect_recovery(&env, relay).await
}

#[tokio::test]
async fn relay_waits_for_a_missing_vhost() -> Result<()> {
    let mut env = TestEnv::new("vhost").await?;
    // Deleting the default vhost would delete its queues, so use a vhost that does not exist yet.
    let url = env.scope.amqp_url().replace("/%2F", &format!("/{}", env.name()));
    let phrases = format!("on vhost {:?}", env.name());
    let relay =
        expect_wait(&with_fast_retries(&env).set("rabbitmq.url", url), &[&phrases, "530", "not found"])
            .await?;
    // The user has no permissions in the new vhost, which is logged as a new reason.
    env.scope.ctl().add_vhost(env.name()).await?;
    relay.wait_log("refused for user", LIMIT).await?;
    env.scope.take_vhost().await?;
    env.queue = testenv::consumer::Queue::bound(
        &env.scope.amqp_url(),
        env.name(),
        testenv::consumer::QueueKind::Classic,
        env.name(),
    )
    .await?;
    expect_recovery(&env, relay).await
}

#[tokio::test]
async fn relay_waits_for_a_missing_or_mismatched_exchange() -> Result<()> {
    let env = TestEnv::new("exchange").await?;
    let late = env.scope.named("late");
    let program = with_fast_retries(&env).set("rabbitmq.exchange", &late).set("rabbitmq.declare", "false");
    let phrases = format!("find exchange {late:?}: 404");
    let relay = expect_wait(&program, &[&phrases]).await?;
    env.queue.bind(&late, "#").await?;
    expect_recovery(&env, relay).await?;

    let program = with_fast_retries(&env).set("rabbitmq.exchange_type", "direct");
    let phrases = format!("declare exchange {:?} as durable direct: 406", env.name());
    let mut relay = expect_wait(&program, &[&phrases, "received 'direct' but current is 'topic'"]).await?;
    // An outstanding event does not prevent shutdown.
    let id = env.write_event().await?;
    relay.wait_metric("postrider_in_flight_events", &[], 1.0).await?;
    relay.expect_drain().await?;
    let mut relay = env.start_relay().await?;
    env.wait_message(&id).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn relay_waits_for_an_unreachable_database() -> Result<()> {
    let env = TestEnv::uninitialized(Scope::shared("away").await?).await?;
    // Find a port that nothing listens on.
    let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
    let port = listener.local_addr()?.port();
    drop(listener);
    let url = format!("postgres://postrider_relay:relay-secret@127.0.0.1:{port}/shop");
    let mut relay = RelayProcess::start(&env.program.clone().set("postgres.url", url))?;
    let line = relay.wait_log("lost the connection to Postgres, reconnecting", LIMIT).await?;
    assert!(line.contains(&format!("127.0.0.1:{port}")), "{line}");
    relay.wait_reason("postgres", LIMIT).await?;
    assert_eq!(relay.get("/livez").await?.status, 200);
    observe_for(Duration::from_secs(1)).await;
    assert_eq!(relay.count_lines("lost the connection to Postgres"), 1, "{}", relay.log_text());
    relay.expect_drain().await
}
