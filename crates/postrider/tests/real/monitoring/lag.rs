//! `postrider_lag_seconds` counts from an event's commit, and ignores events that are old on purpose.

use std::time::{Duration, Instant};

use anyhow::Result;
use testenv::{LIMIT, Link, Protocol, eventually};

use crate::support::{RelayProcess, TestEnv};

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
