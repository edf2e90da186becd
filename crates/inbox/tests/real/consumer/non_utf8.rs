//! Messages with non-UTF-8 properties are stopped, with the original bytes in a header.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use postrider_inbox::Inbox;
use testenv::languages;

use super::fixture::{TestEnv, TestHandler};

/// Publishes four invalid messages between two valid ones, with pika, which allows arbitrary bytes.
/// The headers are in sorted order, because RabbitMQ 4 reorders them.
const PUBLISH: &str = "
import sys, pika
url, queue, exchange = sys.argv[1:]
with pika.BlockingConnection(pika.URLParameters(url)) as connection:
    channel = connection.channel()
    channel.confirm_delivery()
    channel.exchange_declare(exchange, 'fanout', durable=True)
    channel.queue_bind(queue, exchange)
    def send(body, routing_key='key', **properties):
        properties = pika.BasicProperties(delivery_mode=2, **properties)
        channel.basic_publish(exchange, routing_key, body, properties, mandatory=True)
    send(b'good', message_id='E-1')
    send(b'id \\xff', message_id=b'E-\\xff')
    send(b'type', message_id='E-2', type=b'\\xe9t\\xe9', headers={'aggregate_id': b'\\xff', 'aggregate_type': 'order'})
    send(b'name', message_id='E-3', headers={'deep': {b'\\xfe': [1]}, b'n\\xff': 'one'})
    send(b'route', message_id='E-4', routing_key=b'key.\\xff')
    send(b'good', message_id='E-5')
";

fn publish(env: &TestEnv) -> Result<()> {
    let mut publish = Command::new(languages::python()?);
    publish.args(["-c", PUBLISH, env.queue.url(), env.queue.name(), &env.scope.named("x")]);
    let published = publish.output().context("start Python")?;
    ensure!(published.status.success(), "{}", String::from_utf8_lossy(&published.stderr));
    Ok(())
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn non_utf8_messages_are_stopped_with_start_at_one() -> Result<()> {
        let env = TestEnv::new("bytes from one").await?;
        publish(&env)?;
        let inbox = Inbox::new("worker").start_at_one();
        let _running = env.run_as(inbox, env.urls.clone(), TestHandler::default());
        env.wait_number("select count(*) from postrider.inbox_deferred where state = 'stopped'", 4).await
    }

    #[tokio::test]
    async fn non_utf8_messages_stay_stopped_when_they_are_retried() -> Result<()> {
        const STOPPED: &str = "E-2 stopped poison, E-3 stopped poison, E-4 stopped poison, stopped invalid";
        let env = TestEnv::new("deferred bytes").await?;
        publish(&env)?;
        let running = env.run(TestHandler::default());
        env.wait_deferred(STOPPED).await?;
        env.sql.batch_execute("select postrider.inbox_retry(number) from postrider.inbox_deferred").await?;
        env.wait_deferred(STOPPED).await?;
        for (id, which) in
            [("E-2", "type e974e9"), ("E-3", "header fe, header 6eff"), ("E-4", "routing_key 6b65792eff")]
        {
            assert_eq!(env.stopped(id).await?, format!("poison: not UTF-8, in hexadecimal digits: {which}"));
        }
        running.wait("the valid ones", |counts| counts.handled >= 2).await?;
        assert_eq!(running.stop().await?.handled, 2);
        Ok(())
    }
}
