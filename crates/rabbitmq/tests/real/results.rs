//! Publish results match what the broker did with each message.

use std::collections::HashMap;

use anyhow::{Context as _, Result};
use lapin::options::BasicGetOptions;
use lapin::types::AMQPValue;
use postrider_rabbitmq::{Event, Publisher};
use postrider_relay::{HeaderValue, Verdict, WindowEnd, WindowId};
use testenv::Scope;

use crate::support::{TestClient, answer, message, message_with, next, ready, settings, text, window};

const RETURNED: Verdict = Verdict::Returned { code: 312 };

/// Publishes `windows` windows of `size` messages on all lanes and returns each message's result. Message
/// `number` has the routing key `route(number)`.
async fn publish_all(
    publisher: &mut Publisher,
    exchange: &str,
    windows: u64,
    size: u32,
    route: impl Fn(u32) -> String,
) -> Result<Vec<Verdict>> {
    let first = |id: u64| u32::try_from(id).expect("few windows") * size;
    let make = |id: u64| {
        let numbers = first(id)..first(id + 1);
        window(id, numbers.map(|number| message(number, exchange, &route(number))))
    };
    let mut verdicts = HashMap::new();
    let mut sent = 0;
    while verdicts.len() < usize::try_from(windows)? {
        while sent < windows && sent < verdicts.len() as u64 + 8 {
            publisher.publish(make(sent));
            sent += 1;
        }
        match next(publisher).await? {
            // A window may stall on a slow machine. Its final result follows.
            Event::Answer(answer) if answer.end == WindowEnd::Stalled => {}
            Event::Answer(answer) => {
                assert_eq!(answer.end, WindowEnd::Complete);
                verdicts.insert(answer.window, answer.verdicts);
            }
            Event::State(state) => panic!("the connection is {state:?}"),
        }
    }
    Ok((0..windows).flat_map(|id| verdicts.remove(&WindowId(id)).expect("it was answered")).collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn returns_and_confirms_reach_their_own_messages() -> Result<()> {
    let scope = Scope::shared("returns").await?;
    let client = TestClient::open(&scope.amqp_url()).await?;
    client.exchange(scope.name()).await?;
    for (kind, queue) in [("quorum", scope.named("quorum")), ("classic", scope.named("classic"))] {
        client.queue(scope.name(), &queue, &[("x-queue-type", text(kind))]).await?;
        let mut publisher = Publisher::start(settings(&scope.amqp_url(), scope.name())?);
        ready(&mut publisher).await?;
        // Unroutable messages occur singly, in bursts and as a whole window.
        let unroutable = |number: u32| number % 7 == 3 || number % 1000 < 40 || number / 128 == 5;
        let route = |number| {
            if unroutable(number) { format!("nobody.{number}") } else { format!("{queue}.{number}") }
        };
        let verdicts = publish_all(&mut publisher, scope.name(), 40, 128, route).await?;
        for (number, verdict) in (0..).zip(&verdicts) {
            let expected = if unroutable(number) { RETURNED } else { Verdict::Confirmed };
            assert_eq!(*verdict, expected, "message {number} to a {kind} queue");
        }
        let confirmed = verdicts.iter().filter(|verdict| **verdict == Verdict::Confirmed).count();
        assert_eq!(
            client.take_all(&queue).await?.len(),
            confirmed,
            "every confirmed message is in the queue once"
        );
        publisher.close(testenv::LIMIT).await;
    }
    Ok(())
}

#[tokio::test]
async fn a_window_keeps_its_order() -> Result<()> {
    let scope = Scope::shared("order").await?;
    let client = TestClient::open(&scope.amqp_url()).await?;
    client.exchange(scope.name()).await?;
    let queue = scope.named("queue");
    client.queue(scope.name(), &queue, &[]).await?;
    let mut publisher = Publisher::start(settings(&scope.amqp_url(), scope.name())?);
    ready(&mut publisher).await?;
    // Some bodies exceed the frame size and the write buffer.
    let large = |number| {
        message_with(number, scope.name(), &format!("{queue}.x"), |stored| {
            stored.body = Some(vec![b'x'; 1000 * (number as usize % 300)].into());
        })
    };
    publisher.publish(window(1, (0..300).map(large)));
    let end = loop {
        let answer = answer(&mut publisher).await?;
        if answer.end != WindowEnd::Stalled {
            break answer;
        }
    };
    assert_eq!(end.end, WindowEnd::Complete);
    assert!(end.verdicts.iter().all(|verdict| *verdict == Verdict::Confirmed));
    let expected: Vec<_> = (0..300).map(|number: u32| number.to_string()).collect();
    assert_eq!(client.take_all(&queue).await?, expected);
    Ok(())
}

#[tokio::test]
async fn a_full_queue_nacks() -> Result<()> {
    let scope = Scope::shared("nack").await?;
    let client = TestClient::open(&scope.amqp_url()).await?;
    client.exchange(scope.name()).await?;
    let queue = scope.named("queue");
    let full = [("x-max-length", AMQPValue::LongInt(5)), ("x-overflow", text("reject-publish"))];
    client.queue(scope.name(), &queue, &full).await?;
    let mut publisher = Publisher::start(settings(&scope.amqp_url(), scope.name())?);
    ready(&mut publisher).await?;
    let route = |number| {
        if number % 10 == 9 { "nobody".to_owned() } else { format!("{queue}.x") }
    };
    let verdicts = publish_all(&mut publisher, scope.name(), 4, 100, route).await?;
    let count = |wanted| verdicts.iter().filter(|verdict| **verdict == wanted).count();
    assert_eq!(count(RETURNED), 40, "returns are distinguished from nacks");
    let held = client.take_all(&queue).await?.len();
    assert_eq!(count(Verdict::Confirmed), held);
    assert_eq!(count(Verdict::Nacked), 360 - held);
    assert!(count(Verdict::Nacked) > 300);
    Ok(())
}

#[tokio::test]
async fn a_closed_channel_confirms_only_what_was_confirmed() -> Result<()> {
    let scope = Scope::shared("closed").await?;
    let client = TestClient::open(&scope.amqp_url()).await?;
    client.exchange(scope.name()).await?;
    let queue = scope.named("queue");
    client.queue(scope.name(), &queue, &[]).await?;
    let mut publisher = Publisher::start(settings(&scope.amqp_url(), scope.name())?);
    ready(&mut publisher).await?;
    let gone = scope.named("gone");
    // Each round closes one channel while another keeps working. The next round uses the reopened lane.
    for round in 0..20u32 {
        let make = |id: u64, culprit: Option<u32>| {
            let base = u32::try_from(id).expect("few windows") * 128;
            let one = |number: u32| {
                let exchange = if culprit == Some(number) { &gone } else { scope.name() };
                message(base + number, exchange, &format!("{queue}.x"))
            };
            window(id, (0..128).map(one))
        };
        let (bad, good) = (u64::from(2 * round), u64::from(2 * round + 1));
        publisher.publish(make(bad, Some(round * 6)));
        publisher.publish(make(good, None));
        let mut ends = HashMap::new();
        while ends.len() < 2 {
            let answer = answer(&mut publisher).await?;
            if answer.end != WindowEnd::Stalled {
                ends.insert(answer.window, answer);
            }
        }
        let bad = &ends[&WindowId(bad)];
        let WindowEnd::ChannelClosed { code: 404, text } = &bad.end else { panic!("it is {:?}", bad.end) };
        assert!(text.contains(&gone), "{text}");
        let culprit = usize::try_from(round * 6)?;
        assert!(bad.verdicts[culprit..].iter().all(|verdict| *verdict == Verdict::Unanswered));
        let good = &ends[&WindowId(good)];
        assert_eq!(good.end, WindowEnd::Complete, "the other lane's window is unaffected");
        let stored = client.take_all(&queue).await?;
        let id = |window: u64, at: usize| (window * 128 + at as u64).to_string();
        for (at, verdict) in bad.verdicts.iter().enumerate() {
            let stored = stored.contains(&id(bad.window.0, at));
            assert!(stored || *verdict == Verdict::Unanswered, "message {at} is confirmed and not stored");
        }
        assert!((0..128).all(|at| stored.contains(&id(good.window.0, at))));
    }
    // A window of one message identifies the cause.
    publisher.publish(window(1000, [message(1, &gone, "x")]));
    let alone = answer(&mut publisher).await?;
    assert_eq!(alone.verdicts, [Verdict::Unanswered]);
    assert!(matches!(alone.end, WindowEnd::ChannelClosed { code: 404, .. }));
    Ok(())
}

#[tokio::test]
async fn properties_and_headers_arrive_with_their_types() -> Result<()> {
    let scope = Scope::shared("properties").await?;
    let client = TestClient::open(&scope.amqp_url()).await?;
    client.exchange(scope.name()).await?;
    let queue = scope.named("queue");
    client.queue(scope.name(), &queue, &[]).await?;
    let mut publisher = Publisher::start(settings(&scope.amqp_url(), scope.name())?);
    ready(&mut publisher).await?;
    let sent = message_with(8, scope.name(), &format!("{queue}.placed"), |stored| {
        stored.correlation_id = Some("c-1".into());
        stored.headers = vec![
            ("text".into(), HeaderValue::Text("t".into())),
            ("bool".into(), HeaderValue::Bool(true)),
            ("int".into(), HeaderValue::Int(-1)),
            ("long".into(), HeaderValue::Long(i64::MIN)),
        ];
    });
    publisher.publish(window(1, [sent]));
    assert_eq!(answer(&mut publisher).await?.verdicts, [Verdict::Confirmed]);
    let got = client.channel.basic_get(queue.as_str().into(), BasicGetOptions::default()).await?;
    let got = got.context("the message is there")?;
    assert_eq!(got.data, br#"{"number":8}"#);
    let properties = &got.properties;
    let short = |text: &Option<lapin::types::ShortString>| text.as_ref().map(ToString::to_string);
    assert_eq!(short(properties.message_id()).as_deref(), Some("8"));
    assert_eq!(short(properties.kind()).as_deref(), Some("placed"));
    assert_eq!(short(properties.correlation_id()).as_deref(), Some("c-1"));
    assert_eq!(short(properties.app_id()).as_deref(), Some("postrider"));
    assert_eq!(short(properties.content_type()).as_deref(), Some("application/json"));
    assert_eq!(*properties.timestamp(), Some(1_700_000_000));
    assert_eq!(*properties.delivery_mode(), Some(2));
    let headers = properties.headers().as_ref().context("there are headers")?.inner();
    let expected = [
        ("bool", AMQPValue::Boolean(true)),
        ("int", AMQPValue::LongInt(-1)),
        ("long", AMQPValue::LongLongInt(i64::MIN)),
        ("postrider_position", text("1/1/1")),
        ("text", text("t")),
    ];
    let headers: Vec<_> = headers.iter().map(|(name, value)| (name.to_string(), value.clone())).collect();
    assert_eq!(headers, expected.map(|(name, value)| (name.to_owned(), value)));
    Ok(())
}
