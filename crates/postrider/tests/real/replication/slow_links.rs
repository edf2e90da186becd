//! An event that takes longer than the timeouts to cross a slow but healthy link. The proxy sets the duration.

use anyhow::{Context as _, Result};
use testenv::{Link, Protocol};

use crate::support::{RelayProcess, TestEnv};

/// Sends an event that takes twelve seconds, which is longer than the timeouts in these tests.
async fn expect_one_delivery(
    env: &TestEnv,
    relay: &mut RelayProcess,
    link: &Link,
    bytes_per_second: u32,
) -> Result<()> {
    link.rate(Some(bytes_per_second));
    let length = 12 * bytes_per_second;
    env.execute(&format!("select postrider.emit('order', '1', 'large', to_json(repeat('x', {length})))"))
        .await?;
    assert_eq!(env.next_message().await.with_context(|| relay.log_text())?.routing_key, "order.large");
    env.wait_acknowledged().await.with_context(|| relay.log_text())?;
    relay.expect_drain().await?;
    assert!(env.queue.take().await?.is_none(), "the event was sent twice: {}", relay.log_text());
    Ok(())
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn a_row_that_arrives_slowly_is_no_dead_link() -> Result<()> {
        let mut env = TestEnv::new("slow row").await?;
        let link = Link::start(env.scope.addresses().postgres_port, Protocol::Postgres)?;
        // Only a role that may read the walsender's statistics looks for a dead link.
        env.program = env.program.clone().set("postgres.url", link.through(&env.scope.admin_url()));
        env.execute(&format!("alter database {} set wal_sender_timeout = '4s'", env.name())).await?;
        let mut relay = env.start_relay().await?;
        expect_one_delivery(&env, &mut relay, &link, 100_000).await?;
        assert_eq!(relay.count_lines("but nothing arrived after"), 0, "{}", relay.log_text());
        Ok(())
    }

    #[tokio::test]
    async fn a_slow_upload_to_the_broker_is_not_repeated() -> Result<()> {
        let mut env = TestEnv::new("slow upload").await?;
        let link = Link::start(env.scope.addresses().rabbitmq_port, Protocol::Amqp)?;
        env.program = env.program.clone().set("rabbitmq.url", link.through(&env.scope.amqp_url()));
        env.set("rabbitmq.confirm_timeout_ms", "8000");
        let mut relay = env.start_relay().await?;
        expect_one_delivery(&env, &mut relay, &link, 500_000).await
    }
}
