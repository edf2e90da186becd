//! A full queue accepts messages again once its length limit is removed.

use anyhow::Result;
use postrider_rabbitmq::Publisher;
use postrider_relay::Verdict;
use testenv::eventually;

use super::{EXCHANGE, batch, confirmed, exclusive_broker};
use crate::support::{LIMIT, TestClient, answer, ready, settings, text};

#[tokio::test]
async fn a_queue_whose_limit_is_lifted_takes_messages_again() -> Result<()> {
    let server = exclusive_broker().await?;
    let client = TestClient::open(&server.guest_url()).await?;
    client.exchange(EXCHANGE).await?;
    client.queue(EXCHANGE, "orders", &[("x-queue-type", text("quorum"))]).await?;
    let full = r#"{"max-length": 1, "overflow": "reject-publish"}"#;
    server.ctl().run(&["set_policy", "--apply-to", "queues", "full", "^orders$", full]).await?;
    let mut filler = Publisher::start(settings(&server.guest_url(), EXCHANGE)?);
    ready(&mut filler).await?;
    filler.publish(batch(1, "orders"));
    answer(&mut filler).await?;
    // This publisher's channels first see the queue when it is already full.
    let mut settings = settings(&server.guest_url(), EXCHANGE)?;
    settings.lanes = 2;
    let mut publisher = Publisher::start(settings);
    ready(&mut publisher).await?;
    publisher.publish(batch(2, "orders"));
    let refused = answer(&mut publisher).await?;
    assert!(refused.verdicts.iter().all(|verdict| *verdict == Verdict::Nacked), "{refused:?}");
    server.ctl().run(&["clear_policy", "full"]).await?;
    let mut id = 2;
    eventually("the queue to take a whole window", LIMIT, async || {
        id += 1;
        publisher.publish(batch(id, "orders"));
        Ok((confirmed(&answer(&mut publisher).await?) == 100).then_some(()))
    })
    .await?;
    filler.close(LIMIT).await;
    publisher.close(LIMIT).await;
    Ok(())
}
