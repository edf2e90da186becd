//! Returned messages are matched correctly when the broker confirms many messages at once.

use std::time::Duration;

use anyhow::Result;
use postrider_rabbitmq::Publisher;
use postrider_relay::{Verdict, WindowEnd};

use super::{EXCHANGE, exclusive_broker};
use crate::support::{TestClient, answer, message, ready, settings, window};

#[tokio::test]
async fn returns_are_matched_when_confirms_are_batched() -> Result<()> {
    let server = exclusive_broker().await?;
    let client = TestClient::open(&server.guest_url()).await?;
    let mut publisher = Publisher::start(settings(&server.guest_url(), EXCHANGE)?);
    ready(&mut publisher).await?;
    client.transient_queue(EXCHANGE, "transient").await?;
    let unroutable = |number: u32| number % 7 == 3 || number % 100 < 20;
    for round in 0..20 {
        // Pausing the broker lets whole windows accumulate in its socket, so that it batches the confirms.
        server.pause()?;
        for id in round * 8..round * 8 + 8 {
            let first = u32::try_from(id * 100)?;
            let route = |number| if unroutable(number) { "nobody.x" } else { "transient.x" };
            let messages = (first..first + 100).map(|number| message(number, EXCHANGE, route(number)));
            publisher.publish(window(id, messages));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
        server.resume()?;
        let mut open = 8;
        while open > 0 {
            let answer = answer(&mut publisher).await?;
            if answer.end == WindowEnd::Stalled {
                continue;
            }
            open -= 1;
            assert_eq!(answer.end, WindowEnd::Complete);
            for (number, verdict) in (u32::try_from(answer.window.0 * 100)?..).zip(&answer.verdicts) {
                let expected =
                    if unroutable(number) { Verdict::Returned { code: 312 } } else { Verdict::Confirmed };
                assert_eq!(*verdict, expected, "message {number}");
            }
        }
    }
    Ok(())
}
