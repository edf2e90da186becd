//! The broker closes the whole connection because of one message, while other messages are in flight.

use anyhow::{Result, ensure};
use testenv::eventually;

use crate::support::{LIMIT, Options, Scenario, TestEvent, run_scenario};

/// The proxy closes the connection when it sees this routing key.
const KEY: &str = "single.refused";

/// Writes an event with [`KEY`] and a follower, and returns their ids.
async fn write_culprit(scenario: &Scenario, aggregate: &str) -> Result<[String; 2]> {
    let culprit = TestEvent { routing_key: Some(KEY), ..TestEvent::new(aggregate, 1) };
    let follower = TestEvent::new(aggregate, 2);
    Ok([scenario.write_event(&culprit).await?, scenario.write_event(&follower).await?])
}

#[tokio::test]
async fn only_the_event_that_closes_the_connection_is_quarantined() -> Result<()> {
    let mut expected = Vec::new();
    let options = Options::broker_link();
    run_scenario("connection closed by a message", options, async |scenario| {
        scenario.start_under_load().await?;
        scenario.env.add_fault_marker().await?;
        // FRAME_ERROR, SYNTAX_ERROR and UNEXPECTED_FRAME are the replies to a malformed message.
        for code in [501, 502, 505] {
            let refusal = scenario.broker_link().close_over(KEY, code);
            let aggregate = format!("refused with {code}");
            let [culprit, follower] = write_culprit(scenario, &aggregate).await?;
            scenario.wait_parked(&culprit).await?;
            scenario.wait_parked(&follower).await?;
            // The event is sent twice in a batch and then once alone.
            ensure!(refusal.count() == 3, "expected three connections closed: {}", refusal.count());
            expected.extend([(culprit, "connection_closed"), (follower, "follower")]);
            scenario.wait_published(100).await?;
        }
        let expected: Vec<_> = expected.iter().map(|(id, reason)| (id.as_str(), *reason)).collect();
        scenario.expect_parked(&expected).await?;
        let quarantined: Vec<_> = expected.iter().map(|(id, _)| *id).collect();
        scenario.verify_with_quarantined(&quarantined).await.map(drop)
    })
    .await
}

#[tokio::test]
async fn internal_error_for_every_message_quarantines_nothing() -> Result<()> {
    let options = Options::broker_link()
        .set("rabbitmq.routing_key", KEY)
        .set("retry.attempts", "1")
        .set("retry.max_ms", "100");
    run_scenario("internal error for every message", options, async |scenario| {
        scenario.start_relay().await?;
        scenario.write_events(0, 3).await?;
        scenario.wait_acknowledged().await?;
        let refusal = scenario.broker_link().close_over(KEY, 541);
        scenario.write_events(3, 3).await?;
        eventually("each event to fail often", LIMIT, async || Ok((refusal.count() >= 25).then_some(())))
            .await?;
        drop(refusal);
        scenario.verify().await.map(drop)
    })
    .await
}
