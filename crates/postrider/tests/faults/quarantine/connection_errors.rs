//! The broker closes the connection over a message that it cannot read, with everything else that is on the way.

use anyhow::{Result, ensure};
use testenv::eventually;

use crate::support::{LIMIT, Options, Scenario, TestEvent, run_scenario, survives};

/// The routing key of what is refused.
const KEY: &str = "single.refused";

/// An event that is refused, and one of its aggregate behind it; returns their ids.
async fn write_culprit(scenario: &Scenario, aggregate: &str) -> Result<[String; 2]> {
    let culprit = TestEvent { routing_key: Some(KEY), ..TestEvent::new(aggregate, 1) };
    let follower = TestEvent::new(aggregate, 2);
    Ok([scenario.write_event(&culprit).await?, scenario.write_event(&follower).await?])
}

#[tokio::test]
async fn an_event_that_closes_the_connection_is_put_aside_alone() -> Result<()> {
    let mut expected = Vec::new();
    let options = Options::broker_link();
    run_scenario("connection closed by a message", options, async |scenario| {
        scenario.start_under_load().await?;
        scenario.rig.mark().await?;
        // Frame error, syntax error, unexpected frame: what a broker says of a message that it cannot read.
        for code in [501, 502, 505] {
            let refusal = scenario.broker_link().close_over(KEY, code);
            let aggregate = format!("refused with {code}");
            let [culprit, follower] = write_culprit(scenario, &aggregate).await?;
            scenario.wait_parked(&culprit).await?;
            scenario.wait_parked(&follower).await?;
            // Twice with others, who are not blamed, and then alone.
            ensure!(refusal.count() == 3, "see three connections closed: {}", refusal.count());
            expected.extend([(culprit, "connection_closed"), (follower, "follower")]);
            scenario.wait_published(100).await?;
        }
        let expected: Vec<_> = expected.iter().map(|(id, reason)| (id.as_str(), *reason)).collect();
        scenario.expect_parked(&expected).await?;
        let kept: Vec<_> = expected.iter().map(|(id, _)| *id).collect();
        scenario.verify_with_quarantined(&kept).await.map(drop)
    })
    .await
}

#[tokio::test]
async fn a_broker_that_fails_inside_is_no_events_fault() -> Result<()> {
    survives("connection closed by an internal error", Options::broker_link(), async |scenario| {
        let refusal = scenario.broker_link().close_over(KEY, 541);
        write_culprit(scenario, "refused for a while").await?;
        eventually("the connection to be closed", LIMIT, async || Ok((refusal.count() >= 5).then_some(())))
            .await?;
        ensure!(scenario.quarantine().await?.rows().is_empty(), "put nothing aside");
        drop(refusal);
        scenario.wait_published(100).await
    })
    .await
}
