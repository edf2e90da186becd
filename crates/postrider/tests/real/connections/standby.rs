//! A standby is ready only if it could take over.

use std::time::Duration;

use anyhow::Result;
use testenv::relay::Program;
use testenv::{Scope, Source};

use crate::support::{BINARY, LIMIT, RelayProcess, TestEnv, observe_for};

const PROBE: &str = "/readyz?standby=ok";

async fn start_unready(program: &Program, reason: &str, cause: &str) -> Result<RelayProcess> {
    let mut standby = RelayProcess::start(program)?;
    standby.wait_log("standby: ", LIMIT).await?;
    standby.wait_log(cause, LIMIT).await?;
    standby.wait_reason(reason, LIMIT).await?;
    assert_eq!(standby.get(PROBE).await?.status, 503);
    let status = standby.status().await?;
    assert!(status["detail"].as_str().is_some_and(|detail| detail.contains(cause)), "{status}");
    Ok(standby)
}

#[tokio::test]
async fn a_standby_that_cannot_publish_is_not_ready_and_leaves_the_slot_to_others() -> Result<()> {
    let env = TestEnv::new("unfit standby").await?;
    let (user, ctl) = (env.scope.named("reader"), env.scope.ctl());
    ctl.add_user(&user, "br0ker-secret").await?;
    ctl.set_permissions("/", &user, [".*", "^$", ".*"]).await?;
    let mut active = env.start_relay().await?;
    let mut standbys = Vec::new();
    for (url, cause) in [
        (env.scope.amqp_url_for(&user, "wr0ng-secret"), "ACCESS_REFUSED"),
        (env.scope.amqp_url_for(&user, "br0ker-secret"), "access to exchange"),
    ] {
        standbys.push(start_unready(&env.program.clone().set("rabbitmq.url", url), "broker", cause).await?);
    }

    active.expect_drain().await?;
    // A standby tries to take over every 400 ms.
    observe_for(Duration::from_secs(1)).await;
    env.expect_delivery().await?;

    ctl.set_permissions("/", &user, [".*", ".*", ".*"]).await?;
    standbys[1].wait_ready(LIMIT).await?;
    env.wait_message(&env.write_event().await?).await.map(drop)
}

#[tokio::test]
async fn a_standby_that_lacks_a_privilege_is_ready_once_the_printed_fix_is_applied() -> Result<()> {
    for (source, revoked, cause) in [
        (Source::Wal, None, "may not replicate"),
        (Source::Polling, Some("delete on postrider.captured"), "lacks a privilege for polling"),
    ] {
        let scope = Scope::shared("weak standby").await?;
        let mut env = TestEnv::connect(testenv::TestEnv::with_source(scope, BINARY, source).await?).await?;
        let role = env.scope.named("role");
        env.execute(&format!("create role {role} login password 'relay-secret' in role RELAY_ROLE")).await?;
        if let Some(privilege) = revoked {
            env.execute(&format!("revoke {privilege} from RELAY_ROLE")).await?;
        }
        env.program = env.admin.clone();
        let mut active = env.start_relay().await?;
        let program = env.program.clone().set("postgres.url", env.scope.postgres_url(&role, "relay-secret"));
        let mut standby = start_unready(&program, "postgres", cause).await?;

        let status = standby.status().await?;
        for fix in status["detail"].as_str().unwrap_or_default().split("\n  cure: ").skip(1) {
            env.apply_fix(fix).await?;
        }
        standby.wait_reason("standby", LIMIT).await?;
        assert_eq!(standby.get(PROBE).await?.status, 200);
        active.expect_drain().await?;
        env.wait_message(&env.write_event().await?).await?;
        standby.expect_drain().await?;
    }
    Ok(())
}
