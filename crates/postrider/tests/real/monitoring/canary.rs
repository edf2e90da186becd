//! Test events go round beside the events, and touch nothing; and a real Prometheus warns when the relay is gone.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use testenv::{Prometheus, eventually};
use tokio::time::sleep;

use crate::support::{LIMIT, RelayProcess, TestEnv};

const RULES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/dist/prometheus/postrider.rules.yml");
const ROUND: &str = "postrider_canary_seconds_count";

async fn setup(test: &str) -> Result<TestEnv> {
    let mut env = TestEnv::new(test).await?;
    // What they go round without: the outbox is not theirs.
    env.execute("alter table postrider.outbox rename column routing_key to route").await?;
    env.rig.program = env.rig.program.clone().set("canary.every_s", "1");
    Ok(env)
}

#[tokio::test]
async fn test_events_go_round_and_leave_nothing_behind() -> Result<()> {
    let env = setup("canary").await?;
    let mut relay = env.start_relay().await?;
    eventually(
        "test events to arrive",
        LIMIT,
        async || Ok((relay.metric(ROUND).await? >= 2.0).then_some(())),
    )
    .await
    .with_context(|| relay.log_text())?;
    env.expect_empty_queue().await?;
    ensure!(relay.metric("postrider_events_published_total").await? < 1.0, "they are no events");
    ensure!(relay.metric("postrider_canary_age_seconds").await? > 0.0, "the next is awaited");
    let id = env.write_event().await?;
    env.wait_message(&id).await?;

    // Another relay stands by, and sends none.
    let mut standby = RelayProcess::start(&env.rig.program)?;
    standby.wait_reason("standby", LIMIT).await?;
    relay.expect_drain().await?;
    standby.wait_ready(LIMIT).await?;
    eventually("test events to arrive at the other relay", LIMIT, async || {
        Ok((standby.metric(ROUND).await? >= 1.0).then_some(()))
    })
    .await
    .with_context(|| standby.log_text())?;
    assert_eq!(env.text("select count(*)::text from postrider.outbox").await?, "1");
    assert_eq!(env.text("select count(*)::text from postrider.quarantine").await?, "0");
    standby.expect_drain().await
}

#[tokio::test]
async fn without_permission_for_it_the_canary_says_so_and_events_flow() -> Result<()> {
    let mut env = setup("canary refused").await?;
    let (user, name) = (env.rig.scope.named("user"), env.name().to_owned());
    let ctl = env.rig.scope.ctl();
    ctl.add_user(&user, "br0ker-secret").await?;
    let own = format!("^{name}$");
    ctl.set_permissions(env.rig.scope.vhost(), &user, [&own, &own, &own]).await?;
    let url = env.rig.scope.amqp_url_for(&user, "br0ker-secret");
    env.rig.program = env.rig.program.clone().set("rabbitmq.url", url);
    let mut relay = env.start_relay().await?;
    let line = relay.wait_log("no test event goes round", LIMIT).await?;
    for part in [&format!("postrider.canary.{name}"), "ACCESS_REFUSED", "rabbitmqctl set_permissions"] {
        ensure!(line.contains(part), "{part:?} is not in {line:?}");
    }
    let id = env.write_event().await?;
    env.wait_message(&id).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn prometheus_is_silent_while_a_relay_runs_and_warns_when_it_is_gone() -> Result<()> {
    let env = setup("alerts").await?;
    let prometheus = Prometheus::start(Path::new(RULES), 1).await?;
    let program = env.rig.program.clone().set("http.listen", prometheus.target(0));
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
