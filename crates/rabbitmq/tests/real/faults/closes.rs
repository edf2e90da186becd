//! Connections and channels closed by the network, by an operator or because of a message.

use anyhow::Result;
use postrider_rabbitmq::{OutageKind, Publisher};
use postrider_relay::{Verdict, WindowEnd};
use testenv::{Link, Protocol, RabbitMq};

use super::{EXCHANGE, batch, confirmed, control_queue, exclusive_broker};
use crate::support::{TestClient, answer, down, message_with, ready, settings, window};

/// Starts a publisher that is connected to `server` through a fault-injecting proxy.
async fn start_with_proxy(server: &RabbitMq) -> Result<(TestClient, Link, Publisher)> {
    let client = TestClient::open(&server.guest_url()).await?;
    let link = Link::start(server.port(), Protocol::Amqp)?;
    let mut publisher = Publisher::start(settings(&link.through(&server.guest_url()), EXCHANGE)?);
    ready(&mut publisher).await?;
    Ok((client, link, publisher))
}

#[tokio::test]
async fn a_cut_link_and_a_forced_close_are_not_the_messages_fault() -> Result<()> {
    let server = exclusive_broker().await?;
    let (client, link, mut publisher) = start_with_proxy(&server).await?;
    client.queue(EXCHANGE, "suspended", &[]).await?;
    control_queue(&server, "suspended", "suspend").await?;
    publisher.publish(batch(1, "suspended"));
    assert_eq!(answer(&mut publisher).await?.end, WindowEnd::Stalled);
    link.cut().await?;
    assert_eq!(answer(&mut publisher).await?.end, WindowEnd::Disconnected);
    assert_eq!(down(&mut publisher).await?.kind, OutageKind::Broken);
    ready(&mut publisher).await?;

    publisher.publish(batch(2, "suspended"));
    assert_eq!(answer(&mut publisher).await?.end, WindowEnd::Stalled);
    server.ctl().close_all_connections("a test asks").await?;
    assert_eq!(answer(&mut publisher).await?.end, WindowEnd::Disconnected);
    let outage = down(&mut publisher).await?;
    assert_eq!(outage.kind, OutageKind::Closed);
    assert!(outage.reason.contains("320") && outage.reason.contains("a test asks"), "{outage}");
    ready(&mut publisher).await?;
    Ok(())
}

#[tokio::test]
async fn a_connection_closed_by_a_message_reports_its_code() -> Result<()> {
    let server = exclusive_broker().await?;
    let mut publisher = Publisher::start(settings(&server.guest_url(), EXCHANGE)?);
    let limits = ready(&mut publisher).await?;
    let long = "h".repeat(limits.frame_max as usize);
    let headed = message_with(1, EXCHANGE, "x", |stored| {
        stored.headers = vec![("long".into(), postrider_relay::HeaderValue::Text(long.into()))];
    });
    publisher.publish(window(1, [headed]));
    let end = answer(&mut publisher).await?;
    assert_eq!(end.verdicts, [Verdict::Unanswered]);
    assert!(matches!(end.end, WindowEnd::ConnectionClosed { code: 501, .. }), "{:?}", end.end);
    assert_eq!(down(&mut publisher).await?.kind, OutageKind::Closed);
    ready(&mut publisher).await?;
    Ok(())
}

#[tokio::test]
async fn a_channel_closed_while_writing_does_not_affect_others() -> Result<()> {
    let server = exclusive_broker().await?;
    let (client, link, mut publisher) = start_with_proxy(&server).await?;
    client.queue(EXCHANGE, "orders", &[]).await?;
    link.rate(Some(4_000_000));
    let large = |number: u32, exchange: &str| {
        message_with(number, exchange, "orders.x", |stored| stored.body = Some(vec![b'x'; 100_000].into()))
    };
    publisher.publish(window(1, (0..120).map(|n| large(n, if n == 0 { "gone" } else { EXCHANGE }))));
    publisher.publish(window(2, (200..320).map(|n| large(n, EXCHANGE))));
    let mut ends = Vec::new();
    while ends.len() < 2 {
        let answer = answer(&mut publisher).await?;
        if answer.end != WindowEnd::Stalled {
            ends.push(answer);
        }
    }
    ends.sort_by_key(|answer| answer.window);
    assert!(matches!(ends[0].end, WindowEnd::ChannelClosed { code: 404, .. }), "{:?}", ends[0].end);
    // If the broker also closes the connection, the other window must not be blamed.
    let other = (&ends[1].end, confirmed(&ends[1]));
    assert!(matches!(other, (WindowEnd::Complete, 120) | (WindowEnd::Disconnected, _)), "{other:?}");
    Ok(())
}
