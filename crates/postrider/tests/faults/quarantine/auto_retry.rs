//! `quarantine.auto_retry` resends the events of a route that works again, and nothing else.

use anyhow::{Result, ensure};
use testenv::oracle::State;

use crate::support::{LIMIT, Options, Scenario, TestEvent, run_scenario};

/// The queue initially receives only the default routing key of a [`TestEvent`].
fn options() -> Options {
    Options { keys: "single.placed", ..Options::default() }.set("retry.attempts", "2")
}

fn unrouted(aggregate: &str, seq: i64) -> TestEvent<'_> {
    TestEvent { routing_key: Some("late"), ..TestEvent::new(aggregate, seq) }
}

async fn restart_with(scenario: &mut Scenario, key: &str, value: &str) -> Result<()> {
    scenario.stop_relay(LIMIT).await?;
    scenario.program = scenario.program.clone().set(key, value);
    scenario.start_relay().await
}

async fn wait_undelivered(scenario: &Scenario, count: usize) -> Result<()> {
    scenario
        .wait_quarantine(&format!("{count} undelivered rows"), |found| found.undelivered() == count)
        .await
        .map(drop)
}

#[tokio::test]
async fn parked_aggregates_are_resent_in_order_under_load() -> Result<()> {
    let options = options().set("quarantine.burst_events", "1000");
    run_scenario("auto retry", options, async |scenario| {
        scenario.start_relay().await?;
        let missing = scenario.env.scope.named("missing");
        for aggregate in ["a", "b"] {
            scenario
                .write_event(&TestEvent { exchange: Some(&missing), ..TestEvent::new(aggregate, 1) })
                .await?;
            scenario.write_event(&TestEvent::new(aggregate, 2)).await?;
        }
        scenario.start_writer();
        scenario.wait_quarantine("a backlog", |found| found.undelivered() > 300).await?;
        scenario.relay().wait_log("is parked again", LIMIT).await?;
        // The missing exchange must not hold up the routes that work.
        scenario.env.queue.bind(scenario.env.name(), "#").await?;
        wait_undelivered(scenario, 4).await?;
        scenario.env.queue.bind(&missing, "#").await?;
        wait_undelivered(scenario, 0).await?;
        scenario.verify().await.map(drop)
    })
    .await
}

#[tokio::test]
async fn independent_events_are_resent() -> Result<()> {
    let options = options().set("quarantine.unrouted", "event");
    run_scenario("auto retry events", options, async |scenario| {
        scenario.start_relay().await?;
        for aggregate in ["a", "b", "c"] {
            scenario.write_event(&unrouted(aggregate, 1)).await?;
        }
        wait_undelivered(scenario, 3).await?;
        scenario.env.queue.bind(scenario.env.name(), "late").await?;
        wait_undelivered(scenario, 0).await?;
        scenario.verify().await.map(drop)
    })
    .await
}

#[tokio::test]
async fn invalid_events_and_those_parked_by_an_operator_stay_parked() -> Result<()> {
    run_scenario("auto retry exclusions", options().set("quarantine.auto_retry", "false"), async |scenario| {
        scenario.start_relay().await?;
        let by_operator = scenario.write_event(&unrouted("operator", 1)).await?;
        let before_invalid = scenario.write_event(&unrouted("invalid", 1)).await?;
        let invalid = scenario
            .write_event(&TestEvent { headers: Some(r#"{"a": {}}"#), ..TestEvent::new("invalid", 2) })
            .await?;
        let retried = scenario.write_event(&unrouted("retried", 1)).await?;
        scenario.write_event(&unrouted("untouched", 1)).await?;
        wait_undelivered(scenario, 5).await?;
        let admin = scenario.env.admin.clone();
        let failed = admin.output(&["quarantine", "retry", "--id", &retried]).await?;
        ensure!(failed.stdout.contains("1 quarantined again"), "{failed}");

        // With many attempts the row stays released, so that the operator can park it.
        restart_with(scenario, "retry.attempts", "1000").await?;
        admin.expect(&["quarantine", "retry", "--id", &by_operator, "--no-wait"]).await?;
        scenario
            .wait_quarantine("a released row", |found| found.in_state(State::Released).count() == 1)
            .await?;
        admin.expect(&["quarantine", "park", "--id", &by_operator]).await?;

        scenario.env.queue.bind(scenario.env.name(), "late").await?;
        let doctor = scenario.program.output(&["doctor"]).await?.stdout;
        for expected in ["PR-095", "4 unrouted", "postrider quarantine retry --reason unrouted"] {
            ensure!(doctor.contains(expected), "expected {expected}: {doctor}");
        }

        restart_with(scenario, "quarantine.auto_retry", "true").await?;
        wait_undelivered(scenario, 3).await?;
        scenario.verify_with_quarantined(&[&by_operator, &before_invalid, &invalid]).await.map(drop)
    })
    .await
}
