//! The canary's test events, and the Prometheus alert for a missing relay.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use testenv::{Prometheus, eventually};
use tokio::time::sleep;

use crate::support::{LIMIT, RelayProcess, TestEnv};

const RULES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/dist/prometheus/postrider.rules.yml");
const ROUND_TRIPS: &str = "postrider_canary_seconds_count";

async fn setup(test: &str) -> Result<TestEnv> {
    let mut env = TestEnv::new(test).await?;
    // The canary must work without a `routing_key` column in the outbox.
    env.execute("alter table postrider.outbox rename column routing_key to route").await?;
    env.program = env.program.clone().set("canary.every_s", "1");
    Ok(env)
}

#[tokio::test]
async fn canary_completes_round_trips_without_side_effects() -> Result<()> {
    let env = setup("canary").await?;
    let mut relay = env.start_relay().await?;
    eventually("test events to arrive", LIMIT, async || {
        Ok((relay.metric(ROUND_TRIPS).await? >= 2.0).then_some(()))
    })
    .await
    .with_context(|| relay.log_text())?;
    env.expect_empty_queue().await?;
    ensure!(
        relay.metric("postrider_events_published_total").await? < 1.0,
        "canary events were counted as published"
    );
    ensure!(relay.metric("postrider_canary_age_seconds").await? > 0.0, "the canary age is not growing");
    let id = env.write_event().await?;
    env.wait_message(&id).await?;

    // A standby starts its canary when it takes over.
    let mut standby = RelayProcess::start(&env.program)?;
    standby.wait_reason("standby", LIMIT).await?;
    relay.expect_drain().await?;
    standby.wait_ready(LIMIT).await?;
    eventually("test events to arrive at the other relay", LIMIT, async || {
        Ok((standby.metric(ROUND_TRIPS).await? >= 1.0).then_some(()))
    })
    .await
    .with_context(|| standby.log_text())?;
    assert_eq!(env.text("select count(*)::text from postrider.outbox").await?, "1");
    assert_eq!(env.text("select count(*)::text from postrider.quarantine").await?, "0");
    standby.expect_drain().await
}

#[tokio::test]
async fn canary_without_broker_permissions_warns_and_does_not_block_events() -> Result<()> {
    let mut env = setup("canary refused").await?;
    let (user, name) = (env.scope.named("user"), env.name().to_owned());
    let ctl = env.scope.ctl();
    ctl.add_user(&user, "br0ker-secret").await?;
    let own = format!("^{name}$");
    ctl.set_permissions(env.scope.vhost(), &user, [&own, &own, &own]).await?;
    let url = env.scope.amqp_url_for(&user, "br0ker-secret");
    env.program = env.program.clone().set("rabbitmq.url", url);
    let mut relay = env.start_relay().await?;
    let line = relay.wait_log("the canary cannot send test events", LIMIT).await?;
    for part in [&format!("postrider.canary.{name}"), "ACCESS_REFUSED", "rabbitmqctl set_permissions"] {
        ensure!(line.contains(part), "{part:?} is not in {line:?}");
    }
    let id = env.write_event().await?;
    env.wait_message(&id).await?;
    relay.expect_drain().await
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn prometheus_alerts_only_when_the_relay_is_down() -> Result<()> {
        let env = setup("alerts").await?;
        let prometheus = Prometheus::start(Path::new(RULES), 1).await?;
        let program = env.program.clone().set("http.listen", prometheus.target(0));
        let mut relay = RelayProcess::start(&program)?;
        relay.wait_ready(LIMIT).await?;
        prometheus.wait_read(0, LIMIT).await?;
        sleep(Duration::from_secs(3)).await;
        assert_eq!(prometheus.alerts().await?, [].into());
        relay.kill().await?;
        eventually("Prometheus to miss the relay", LIMIT, async || {
            Ok(prometheus.alerts().await?.contains("PostriderAbsent").then_some(()))
        })
        .await
    }
}
