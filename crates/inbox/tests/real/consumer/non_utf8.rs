//! Messages with non-UTF-8 properties are parked or stopped, with the original bytes in a header.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use postrider_inbox::Inbox;
use postrider_inbox::consumer::Consumer;
use testenv::languages;

use super::fixture::{Running, TestEnv, TestHandler};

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
        let env = TestEnv::without_parking("bytes from one").await?;
        publish(&env)?;
        let inbox = Inbox::new("worker").start_at_one();
        let consumer = Consumer::new(env.settings.clone(), inbox, env.urls.clone(), TestHandler::default());
        let _running = Running::start(consumer.retry_for(Duration::MAX));
        env.wait_number("select count(*) from postrider.inbox_deferred where state = 'stopped'", 4).await
    }

    #[tokio::test]
    async fn non_utf8_messages_stay_stopped_when_they_are_retried() -> Result<()> {
        const STOPPED: &str = "E-2 stopped poison, E-3 stopped poison, E-4 stopped poison, stopped invalid";
        let env = TestEnv::without_parking("deferred bytes").await?;
        publish(&env)?;
        let running = env.run_deferring(TestHandler::default());
        env.wait_deferred(STOPPED).await?;
        env.sql.batch_execute("select postrider.inbox_retry(number) from postrider.inbox_deferred").await?;
        env.wait_deferred(STOPPED).await?;
        running.wait("the valid ones", |counts| counts.handled >= 2).await?;
        assert_eq!(running.stop().await?.handled, 2);
        Ok(())
    }

    #[tokio::test]
    async fn non_utf8_messages_are_parked_and_others_are_handled() -> Result<()> {
        let env = TestEnv::new("loop bytes").await?;
        publish(&env)?;

        let running = env.run(TestHandler::default());
        running.wait("all to be settled", |counts| counts.handled + counts.parked == 6).await?;
        let counts = running.stop().await?;
        assert_eq!((counts.handled, counts.parked, counts.retries), (2, 4, 0));
        assert_eq!(env.queue.left().await?, 0);
        assert_eq!(env.number("select count(*) from handled where id in ('E-1', 'E-5')").await?, 2);
        assert_eq!(env.number("select count(*) from postrider.inbox").await?, 2);

        let mut parked = Vec::new();
        for _ in 0..4 {
            parked.push(env.parked().await?);
        }
        // Different workers park them, so the order varies.
        parked.sort_by(|one, other| one.body.cmp(&other.body));
        let found: Vec<_> = parked
            .iter()
            .map(|parked| {
                assert_eq!(parked.text("inbox_parked_reason"), Some("bad_property"), "{parked:?}");
                let error = parked.text("inbox_parked_error").expect("the error");
                let which = parked.text("postrider_not_utf8").expect("which");
                assert_eq!(error, format!("not UTF-8, in hexadecimal digits: {which}"));
                (parked.body.as_slice(), parked.message_id(), which)
            })
            .collect();
        assert_eq!(
            found,
            [
                (&b"id \xff"[..], "E-?", "message_id 452dff"),
                (b"name", "E-3", "header fe, header 6eff"),
                (b"route", "E-4", "routing_key 6b65792eff"),
                (b"type", "E-2", "type e974e9"),
            ]
        );
        Ok(())
    }
}
