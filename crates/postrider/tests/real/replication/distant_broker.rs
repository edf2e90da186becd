//! Streaming to a broker with a long round trip, where the relay adds lanes and pipelines windows.

use std::time::Duration;

use anyhow::{Result, ensure};
use testenv::consumer::Consumer;
use testenv::link::delay::Delay;
use testenv::writer::{Backlog, Load};
use testenv::{LIMIT, eventually};

use crate::support::TestEnv;

fn add_round_trip(env: &mut TestEnv, url: &str, ms: u64) -> Result<Delay> {
    let delay = Delay::start(env.scope.addresses().rabbitmq_port, Duration::from_millis(ms))?;
    env.set("rabbitmq.url", &delay.through(url));
    Ok(delay)
}

#[tokio::test]
async fn pipelined_aggregates_stay_in_order() -> Result<()> {
    let mut env = TestEnv::new("pipelined aggregates").await?;
    let url = env.scope.amqp_url();
    let _delay = add_round_trip(&mut env, &url, 20)?;
    env.set("rabbitmq.events_per_key", "1024");
    env.write_backlog(&Backlog { transactions: 8, events: 500, orders: 2, ..Backlog::default() }).await?;
    let consumer = Consumer::start(&env.queue).await?;
    let mut relay = env.start_relay().await?;
    let duplicates = env.expect_clean(consumer, LIMIT).await?.duplicates;
    ensure!(duplicates == 0, "{duplicates} duplicates");
    relay.expect_drain().await
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn the_log_names_the_setting_that_exceeds_a_users_channel_limit() -> Result<()> {
        let mut env = TestEnv::new("few channels").await?;
        let (user, ctl) = (env.scope.named("user"), env.scope.ctl());
        ctl.add_user(&user, "limited-secret").await?;
        ctl.set_permissions(env.scope.vhost(), &user, [".*"; 3]).await?;
        // The broker's count of channels lags, so only this limit is enforced reliably.
        ctl.run(&["set_user_limits", &user, r#"{"max-channels": 0}"#]).await?;
        env.set("rabbitmq.url", &env.scope.amqp_url_for(&user, "limited-secret"));
        // The first channel declares the exchange, unless that is the default one.
        for exchange in [env.name(), ""] {
            let relay = env.program.clone().set("rabbitmq.exchange", exchange).run()?;
            relay.wait_log("lower rabbitmq.lanes", LIMIT).await?;
        }
        Ok(())
    }

    /// Unlike `channel_max`, a user's limit is not announced. The broker closes the connection when it is exceeded.
    #[tokio::test]
    async fn a_users_channel_limit_turns_extra_lanes_off() -> Result<()> {
        const WARNING: &str = "ignoring rabbitmq.extra_lanes";
        let mut env = TestEnv::new("channel limit").await?;
        let (user, ctl) = (env.scope.named("user"), env.scope.ctl());
        ctl.add_user(&user, "limited-secret").await?;
        ctl.set_permissions(env.scope.vhost(), &user, [".*"; 3]).await?;
        ctl.run(&["set_user_limits", &user, r#"{"max-channels": 10}"#]).await?;
        let url = env.scope.amqp_url_for(&user, "limited-secret");
        let _delay = add_round_trip(&mut env, &url, 400)?;
        let consumer = Consumer::start(&env.queue).await?;
        let mut relay = env.start_relay().await?;
        let mut writer =
            env.write(&Load { orders: 10_000, transactions_per_second: Some(100.0), ..Load::default() });
        eventually("the warning", LIMIT, async || Ok((relay.count_lines(WARNING) > 0).then_some(()))).await?;
        writer.stop().await?;
        consumer.wait_all(&env.truth().await?, LIMIT).await?;
        relay.expect_drain().await
    }
}
