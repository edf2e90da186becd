//! A quorum queue without a majority confirms nothing, and channels that published to it do not close.

use std::time::Duration;

use anyhow::Result;
use postrider_rabbitmq::{Event, OutageKind, Publisher, State};
use postrider_relay::{Window, WindowEnd};
use testenv::{Cluster, Turn};

use crate::support::{LIMIT, TestClient, answer, message, next, ready, settings, text, window};

const EXCHANGE: &str = "postrider";

fn single(id: u64) -> Window {
    window(id, [message(u32::try_from(id).expect("few windows"), EXCHANGE, "orders.x")])
}

#[tokio::test]
async fn channels_that_the_broker_does_not_close_are_bounded() -> Result<()> {
    let _turn = Turn::take().await?;
    let mut cluster = Cluster::start().await?;
    let url = cluster.node().guest_url();
    let client = TestClient::open(&url).await?;
    client.exchange(EXCHANGE).await?;
    client.queue(EXCHANGE, "orders", &[("x-queue-type", text("quorum"))]).await?;
    let mut settings = settings(&url, EXCHANGE)?;
    (settings.lanes, settings.confirm_timeout) = (1, Duration::from_millis(500));
    let mut publisher = Publisher::start(settings);
    ready(&mut publisher).await?;
    publisher.publish(single(0));
    assert_eq!(answer(&mut publisher).await?.end, WindowEnd::Complete);

    cluster.lose_majority().await?;
    let (mut sent, mut overdue, mut most) = (1, 0, 0);
    publisher.publish(single(1));
    let outage = loop {
        match next(&mut publisher).await? {
            Event::Answer(answer) if answer.end == WindowEnd::Overdue => {
                overdue += 1;
                let channels = cluster.node().ctl().eval("length(rabbit_channel:list_local()).").await?;
                most = most.max(channels.trim().parse::<usize>()?);
                sent += 1;
                publisher.publish(single(sent));
            }
            Event::Answer(_) => {}
            Event::State(State::Down(outage)) => break outage,
            Event::State(other) => panic!("the state is {other:?}"),
        }
    };
    assert_eq!(outage.kind, OutageKind::Silent, "{outage}");
    assert!(outage.reason.contains("the broker has not closed them yet"), "{outage}");
    // At most: one lane, one detached window, nine closing channels and the test's own.
    assert!((8..=12).contains(&most), "{most} channels");
    // One channel may have closed before the queue noticed the lost majority.
    assert!((9..=10).contains(&overdue), "{overdue} windows");

    ready(&mut publisher).await?;
    cluster.regain_majority().await?;
    publisher.close(LIMIT).await;
    Ok(())
}
