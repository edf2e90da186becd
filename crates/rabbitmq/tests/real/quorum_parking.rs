//! Reading a quorum parking queue destroys no message, whatever its delivery limit is.

use anyhow::{Context as _, Result};
use lapin::BasicProperties;
use lapin::options::{BasicGetOptions, BasicPublishOptions, ConfirmSelectOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};
use postrider_rabbitmq::{ParkingQueue, SendBackTo};
use testenv::consumer::{Queue, QueueKind, Value};
use testenv::{LIMIT, Scope, eventually};

use crate::support::{TestClient, settings, text};

/// Declares a quorum queue and fills it with `count` messages from the user guest. Returns their ids.
async fn fill(scope: &Scope, queue: &str, delivery_limit: Option<i32>, count: u32) -> Result<Vec<String>> {
    let client = TestClient::open(&scope.amqp_url()).await?;
    client.exchange(scope.name()).await?;
    let mut arguments = vec![("x-queue-type", text("quorum"))];
    arguments.extend(delivery_limit.map(|limit| ("x-delivery-limit", AMQPValue::LongInt(limit))));
    client.queue(scope.name(), queue, &arguments).await?;
    client.channel.confirm_select(ConfirmSelectOptions::default()).await?;
    let ids: Vec<_> = (0..count).map(|number| number.to_string()).collect();
    for id in &ids {
        let properties =
            BasicProperties::default().with_message_id(id.as_str().into()).with_user_id("guest".into());
        client
            .channel
            .basic_publish(
                scope.name().into(),
                queue.into(),
                BasicPublishOptions::default(),
                b"body",
                properties,
            )
            .await?;
    }
    client.channel.wait_for_confirms().await?;
    Ok(ids)
}

async fn open(url: &str, queue: &str, limit: u16) -> Result<ParkingQueue> {
    Ok(ParkingQueue::open(&settings(url, "")?, queue, limit).await?)
}

async fn list(url: &str, queue: &str, limit: u16) -> Result<Vec<String>> {
    let mut parking = open(url, queue, limit).await?;
    let mut ids = Vec::new();
    while let Some(message) = parking.next().await? {
        ids.extend(message.message_id().map(str::to_owned));
    }
    parking.close().await?;
    Ok(ids)
}

mod versioned {
    use super::*;

    #[tokio::test]
    async fn listing_keeps_all_messages_in_order() -> Result<()> {
        let scope = Scope::shared("list quorum").await?;
        let url = scope.amqp_url();
        for (name, limit, messages, reads) in
            [("a.parked", None, 12, 22), ("b.parked", Some(0), 250, 2), ("other", Some(1), 30, 4)]
        {
            let queue = format!("{}.{name}", scope.name());
            let ids = fill(&scope, &queue, limit, messages).await?;
            for _ in 0..reads {
                assert_eq!(list(&url, &queue, 10).await?, ids[..10], "{name}");
            }
            assert_eq!(TestClient::open(&url).await?.take_all(&queue).await?, ids, "{name}");
        }
        Ok(())
    }

    #[tokio::test]
    async fn retrying_one_by_one_newest_first_loses_nothing() -> Result<()> {
        let scope = Scope::shared("retry quorum").await?;
        let (url, queue) = (scope.amqp_url(), format!("{}.parked", scope.name()));
        let work = scope.named("work");
        fill(&scope, &work, None, 0).await?;
        let mut ids = fill(&scope, &queue, Some(20), 30).await?;
        ids.reverse();
        for id in &ids {
            let mut parking = open(&url, &queue, 100).await?;
            while let Some(message) = parking.next().await? {
                if message.message_id() == Some(id) {
                    parking.send_back(&message, &SendBackTo::Queue(work.clone())).await?;
                }
            }
            parking.close().await?;
        }
        let client = TestClient::open(&url).await?;
        for id in ids {
            let message =
                client.channel.basic_get(work.as_str().into(), BasicGetOptions { no_ack: true }).await?;
            let properties = message.with_context(|| format!("{id} is lost"))?.delivery.properties;
            assert_eq!(
                (properties.message_id(), properties.user_id()),
                (&Some(id.into()), &Some("guest".into()))
            );
        }
        assert!(client.take_all(&queue).await?.is_empty());
        Ok(())
    }

    #[tokio::test]
    async fn interrupted_reads_do_not_add_up() -> Result<()> {
        let scope = Scope::shared("interrupted").await?;
        let (url, queue) = (scope.amqp_url(), format!("{}.parked", scope.name()));
        let ids = fill(&scope, &queue, Some(1), 5).await?;
        let observer =
            Queue::declare(&url, &queue, QueueKind::Quorum, &[("x-delivery-limit", Value::Long(1))]).await?;
        for _ in 0..4 {
            drop(open(&url, &queue, 100).await?);
            eventually("the messages to be requeued", LIMIT, async || {
                Ok((observer.depth().await? == 5).then_some(()))
            })
            .await?;
        }
        assert_eq!(list(&url, &queue, 100).await?, ids);
        Ok(())
    }

    #[tokio::test]
    async fn reading_a_full_queue_loses_nothing() -> Result<()> {
        let scope = Scope::shared("full").await?;
        let url = scope.amqp_url();
        // RabbitMQ admits one message more than the length limit. A queue that is even longer cannot take all
        // copies, so some are requeued once.
        for (length_limit, delivery_limit) in [(29, 0), (25, 1), (5, 1)] {
            let queue = format!("{}.{length_limit}.parked", scope.name());
            let mut ids = fill(&scope, &queue, Some(delivery_limit), 30).await?;
            let policy = format!(r#"{{"max-length":{length_limit},"overflow":"reject-publish"}}"#);
            scope.ctl().run(&["set_policy", &queue, &format!("^{queue}$"), &policy]).await?;
            for limit in [2, 100, 2] {
                assert_eq!(list(&url, &queue, limit).await?.len(), usize::from(limit).min(30), "{queue}");
            }
            let client = TestClient::open(&url).await?;
            let passive = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
            eventually("the messages to be requeued", LIMIT, async || {
                let status =
                    client.channel.queue_declare(queue.as_str().into(), passive, FieldTable::default());
                Ok((status.await?.message_count() >= 30).then_some(()))
            })
            .await?;
            let mut left = client.take_all(&queue).await?;
            if delivery_limit > 0 {
                left.sort();
                ids.sort();
            }
            assert_eq!(left, ids, "{queue}");
        }
        Ok(())
    }

    #[tokio::test]
    async fn a_user_who_cannot_republish_is_refused_before_anything_is_read() -> Result<()> {
        let scope = Scope::shared("read only").await?;
        let (user, queue) = (scope.name(), format!("{}.parked", scope.name()));
        let ids = fill(&scope, &queue, Some(0), 3).await?;
        scope.ctl().add_user(user, "secret").await?;
        scope.ctl().set_permissions("/", user, ["^$", "^$", ".*"]).await?;
        let url = scope.amqp_url_for(user, "secret");
        let error = list(&url, &queue, 100).await.expect_err("the user may not write").to_string();
        assert!(error.contains("write permission on amq.default"), "{error}");

        // A classic queue needs no copies.
        TestClient::open(&scope.amqp_url()).await?.queue(scope.name(), &scope.named("classic"), &[]).await?;
        assert!(list(&url, &scope.named("classic"), 100).await?.is_empty());

        // Copying works although the messages carry another user's id.
        scope.ctl().set_permissions("/", user, ["^$", "^amq.default$", ".*"]).await?;
        for _ in 0..2 {
            assert_eq!(list(&url, &queue, 100).await?, ids);
        }
        Ok(())
    }

    #[tokio::test]
    async fn a_work_queue_that_is_read_in_several_steps_keeps_its_order() -> Result<()> {
        let scope = Scope::shared("steps").await?;
        let (url, ids) = (scope.amqp_url(), fill(&scope, scope.name(), None, 200).await?);
        assert_eq!(list(&url, scope.name(), 150).await?, ids[..150]);
        let queue = Queue::existing(&url, scope.name());
        eventually("the messages to be requeued", LIMIT, async || {
            Ok((queue.depth().await? == 200).then_some(()))
        })
        .await?;
        assert_eq!(TestClient::open(&url).await?.take_all(scope.name()).await?, ids);
        Ok(())
    }

    #[tokio::test]
    async fn a_work_queue_that_is_read_once_is_not_rewritten() -> Result<()> {
        let scope = Scope::shared("mistyped").await?;
        let ids = fill(&scope, scope.name(), None, 1).await?;
        assert_eq!(list(&scope.amqp_url(), scope.name(), 100).await?, ids);
        let client = TestClient::open(&scope.amqp_url()).await?;
        let message = eventually("the message to be requeued", LIMIT, async || {
            Ok(client.channel.basic_get(scope.name().into(), BasicGetOptions { no_ack: true }).await?)
        })
        .await?;
        assert_eq!(message.exchange.as_str(), scope.name());
        Ok(())
    }
}
