//! Taking one service's messages out of a queue leaves those of another service in their order.

mod versioned {
    use std::cell::Cell;

    use anyhow::Result;
    use postrider_rabbitmq::remove_messages;
    use testenv::Scope;
    use testenv::consumer::{Delivery, Message, Properties, Publisher, Queue, QueueKind, Value, take_ready};

    use crate::support::settings;

    const UNWANTED: &str = "unwanted";

    fn message(id: &str) -> Message {
        let properties = Properties { message_id: Some(id.to_owned()), ..Properties::default() };
        Message { properties, ..Message::default() }
    }

    #[tokio::test]
    async fn messages_that_arrive_during_a_removal_overtake_no_other() -> Result<()> {
        let scope = Scope::shared("refill").await?;
        let url = scope.amqp_url();
        let arguments =
            [("x-delivery-limit", Value::Int(1000)), ("x-single-active-consumer", Value::Bool(true))];
        let queue = Queue::declare(&url, scope.name(), QueueKind::Quorum, &arguments).await?;
        let (settings, is_writing) = (settings(&url, "")?, Cell::new(true));
        let write = async {
            let (mut publisher, mut ids) = (Publisher::open(&url).await?, Vec::new());
            while is_writing.get() {
                ids.push(ids.len().to_string());
                let id = &ids[ids.len() - 1];
                publisher.publish("", queue.name(), vec![message(id)]).await?;
            }
            anyhow::Ok(ids)
        };
        let remove = async {
            let mut publisher = Publisher::open(&url).await?;
            for _ in 0..8 {
                publisher.publish("", queue.name(), vec![message(UNWANTED)]).await?;
                remove_messages(&settings, &[queue.name().to_owned()], |queued| queued.id == UNWANTED)
                    .await?;
            }
            is_writing.set(false);
            anyhow::Ok(())
        };
        let (ids, ()) = tokio::try_join!(Box::pin(write), Box::pin(remove))?;
        let left = take_ready(&queue).await?;
        assert_eq!(left.iter().map(Delivery::message_id).collect::<Vec<_>>(), ids);
        queue.delete().await
    }
}
