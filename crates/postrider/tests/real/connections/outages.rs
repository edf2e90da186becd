//! What is wrong at the broker, or away, is waited for: not ready, said once, and mended without a restart.

use std::time::Duration;

use anyhow::Result;
use testenv::Scope;
use testenv::relay::Program;

use crate::support::{LIMIT, RelayProcess, TestEnv, observe_for};

/// The relay runs on, not ready because of the broker, and has said so once, with these words.
async fn expect_wait(program: &Program, says: &[&str]) -> Result<RelayProcess> {
    let mut relay = RelayProcess::start(program)?;
    let line = relay.wait_log("no connection to RabbitMQ, reconnecting", LIMIT).await?;
    for part in says {
        assert!(line.contains(part), "expect {part:?} in {line}");
    }
    relay.wait_reason("broker", LIMIT).await?;
    // Some tries later.
    observe_for(Duration::from_secs(1)).await;
    assert_eq!(relay.count_lines("no connection to RabbitMQ, reconnecting"), 1, "{}", relay.log_text());
    assert_eq!(relay.get("/livez").await?.status, 200);
    let status = relay.status().await?;
    assert!(
        says.iter().all(|part| status["detail"].as_str().is_some_and(|detail| detail.contains(part))),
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

fn patient(env: &TestEnv) -> Program {
    env.rig.program.clone().set("retry.max_ms", "200")
}

#[tokio::test]
async fn a_wrong_broker_password_is_waited_out() -> Result<()> {
    let env = TestEnv::new("broker password").await?;
    let (ctl, user) = (env.rig.scope.ctl(), env.name());
    ctl.add_user(user, "wr0ng-secret").await?;
    ctl.set_permissions("/", user, [".*", ".*", ".*"]).await?;
    let url = env.rig.scope.amqp_url_for(user, "br0ker-secret");
    let says = format!("as {user:?}");
    let relay =
        expect_wait(&patient(&env).set("rabbitmq.url", url), &["403", "ACCESS_REFUSED", &says]).await?;
    ctl.run(&["change_password", user, "br0ker-secret"]).await?;
    expect_recovery(&env, relay).await
}

#[tokio::test]
async fn a_missing_vhost_is_waited_out() -> Result<()> {
    let mut env = TestEnv::new("vhost").await?;
    // The queue goes with the vhost, so the test asks about a vhost of another name.
    let url = env.rig.scope.amqp_url().replace("/%2F", &format!("/{}", env.name()));
    let says = format!("on vhost {:?}", env.name());
    let relay = expect_wait(&patient(&env).set("rabbitmq.url", url), &[&says]).await?;
    env.rig.scope.take_vhost().await?;
    env.rig.queue = testenv::consumer::Queue::bound(
        &env.rig.scope.amqp_url(),
        env.name(),
        testenv::consumer::QueueKind::Classic,
        env.name(),
    )
    .await?;
    expect_recovery(&env, relay).await
}

#[tokio::test]
async fn an_exchange_that_is_missing_or_of_another_type_is_waited_out() -> Result<()> {
    let env = TestEnv::new("exchange").await?;
    let late = env.rig.scope.named("late");
    let program = patient(&env).set("rabbitmq.exchange", &late).set("rabbitmq.declare", "false");
    let says = format!("find exchange {late:?}: 404");
    let relay = expect_wait(&program, &[&says]).await?;
    env.rig.queue.bind(&late, "#").await?;
    expect_recovery(&env, relay).await?;

    let program = patient(&env).set("rabbitmq.exchange_type", "direct");
    let says = format!("declare exchange {:?} as durable direct: 406", env.name());
    let mut relay = expect_wait(&program, &[&says, "received 'direct' but current is 'topic'"]).await?;
    // An event that is outstanding meanwhile does not hold up the end.
    let id = env.write_event().await?;
    relay.wait_metric("postrider_in_flight_events", &[], 1.0).await?;
    relay.expect_drain().await?;
    let mut relay = env.start_relay().await?;
    env.wait_message(&id).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn a_database_that_is_away_is_waited_for() -> Result<()> {
    let env = TestEnv::uninitialized(Scope::shared("away").await?).await?;
    // Bound and not listened to: nobody else can take it.
    let nobody = std::net::TcpListener::bind("127.0.0.1:0")?;
    let port = nobody.local_addr()?.port();
    drop(nobody);
    let url = format!("postgres://postrider_relay:relay-secret@127.0.0.1:{port}/shop");
    let mut relay = RelayProcess::start(&env.rig.program.clone().set("postgres.url", url))?;
    let line = relay.wait_log("lost the connection to Postgres, reconnecting", LIMIT).await?;
    assert!(line.contains(&format!("127.0.0.1:{port}")), "{line}");
    relay.wait_reason("postgres", LIMIT).await?;
    assert_eq!(relay.get("/livez").await?.status, 200);
    observe_for(Duration::from_secs(1)).await;
    assert_eq!(relay.count_lines("lost the connection to Postgres"), 1, "{}", relay.log_text());
    relay.expect_drain().await
}
