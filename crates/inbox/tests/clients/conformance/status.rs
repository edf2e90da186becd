//! A loop can be asked whether it is consuming, and if not, why.

use std::time::Duration;

use anyhow::Result;
use testenv::consumer::{Queue, QueueKind, Value};

use crate::env::{PASSWORD, TestEnv};
use crate::loops::Subject;

pub(super) async fn the_status_says_why_a_loop_is_not_consuming(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    env.execute("alter function postrider.inbox_claim_in_order rename to absent").await?;
    let start = async || subject.start_with(&env, |it| it.retry_for = Some(Duration::from_secs(60))).await;
    let consumer = start().await?;
    let status = consumer.wait_status("database").await?;
    assert!(status.contains("postrider init --inbox") && !status.contains(PASSWORD), "{status}");

    env.queue.delete().await?;
    env.execute("alter function postrider.absent rename to inbox_claim_in_order").await?;
    let status = consumer.wait_status("broker").await?;
    assert!(status.len() > "status broker: ".len(), "{status}");

    let arguments = [("x-single-active-consumer", Value::Bool(true))];
    Queue::declare(env.queue.url(), env.queue.name(), QueueKind::Quorum, &arguments).await?;
    consumer.wait_status("ready").await?;
    start().await?.wait_status("ready").await.map(drop)
}
