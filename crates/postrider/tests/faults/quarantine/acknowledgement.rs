//! The slot passes an undeliverable event only after its quarantine row is committed. Other aggregates do not
//! wait.

use anyhow::{Context as _, Result, ensure};
use testenv::oracle::{Commit, Slot};

use crate::support::{LIMIT, Options, Scenario, TestEvent, run_scenario, survives};

/// Returns the previous commit and the event's own commit.
async fn surrounding_commits(scenario: &Scenario, message_id: &str) -> Result<[Commit; 2]> {
    let truth = scenario.env.truth().await?;
    let commits = scenario.commits().await?;
    let event = truth.event(message_id).context("find the event in the ledger")?;
    let commit = commits.of(event).context("find the event's commit")?;
    let before = commits.before(commit.commit_lsn).context("find the commit before it")?;
    Ok([before, commit])
}

/// Checks that the slot stays just before the event until it is quarantined or `until` returns true.
async fn expect_slot_before(
    scenario: &Scenario,
    message_id: &str,
    until: impl AsyncFn() -> Result<bool>,
) -> Result<()> {
    let [before, commit] = surrounding_commits(scenario, message_id).await?;
    let sql = scenario.env.sql().await?;
    let reached = |slot: &Slot| slot.confirmed_flush_lsn >= before.end_lsn;
    Slot::wait(&sql, scenario.env.name(), "at the commit before", LIMIT, reached).await?;
    let mut samples = 0;
    while samples <= 3 || !until().await? {
        let position = scenario.env.slot().await?.confirmed_flush_lsn;
        // The slot is read first, so a missing row here was also missing at that position.
        if scenario.quarantine().await?.of(message_id).is_some() {
            break;
        }
        ensure!(
            before.end_lsn <= position && position <= commit.commit_lsn,
            "expected the slot between {} and {}, found {position}",
            before.end_lsn,
            commit.commit_lsn
        );
        samples += 1;
    }
    println!("the slot stayed before {} in {samples} samples", commit.commit_lsn);
    ensure!(samples > 3, "only {samples} samples were taken");
    Ok(())
}

/// Waits until the slot has passed the event's commit.
async fn wait_slot_past(scenario: &Scenario, message_id: &str) -> Result<()> {
    let [_, commit] = surrounding_commits(scenario, message_id).await?;
    let sql = scenario.env.sql().await?;
    let passed = |slot: &Slot| slot.confirmed_flush_lsn >= commit.end_lsn;
    Slot::wait(&sql, scenario.env.name(), "past the commit", LIMIT, passed).await.map(drop)
}

#[tokio::test]
async fn event_is_outstanding_until_its_quarantine_row_is_committed() -> Result<()> {
    let options = Options { keys: "order.#", ..Options::default() }
        .set("retry.attempts", "2")
        .set("quarantine.auto_retry", "false");
    run_scenario("quarantine out of reach", options, async |scenario| {
        scenario.watch_commits().await?;
        scenario.start_under_load().await?;
        // The lock blocks inserts and allows reads.
        let lock = scenario.env.sql().await?;
        lock.batch_execute("begin; lock table postrider.quarantine in share mode").await?;
        let first = scenario
            .write_event(&TestEvent { routing_key: Some("nowhere"), ..TestEvent::new("a", 1) })
            .await?;
        scenario.relay().wait_log("event quarantined", LIMIT).await?;
        let depth = scenario.env.queue.depth().await?;
        let enough = async || Ok(scenario.env.queue.depth().await? >= depth + 1000);
        expect_slot_before(scenario, &first, enough).await?;
        ensure!(scenario.quarantine().await?.rows().is_empty(), "expected no row while the table is locked");
        lock.batch_execute("commit").await?;
        scenario.wait_parked(&first).await?;
        wait_slot_past(scenario, &first).await?;
        // The queue has no fault marker, so the oracle rejects any duplicate.
        scenario.verify_with_quarantined(&[&first]).await.map(drop)
    })
    .await
}

#[tokio::test]
async fn event_for_a_missing_exchange_is_quarantined_after_its_attempts() -> Result<()> {
    let options = Options::default().set("retry.attempts", "3").set("quarantine.auto_retry", "false");
    survives("missing exchange", options, async |scenario| {
        scenario.watch_commits().await?;
        let before = scenario.connections().await?;
        ensure!(before.len() == 1, "expected the relay's connection: {before:?}");
        let missing = scenario.env.scope.named("missing");
        let first =
            scenario.write_event(&TestEvent { exchange: Some(&missing), ..TestEvent::new("a", 1) }).await?;
        let second = scenario.write_event(&TestEvent::new("a", 2)).await?;
        let found = scenario.wait_parked(&second).await?;
        scenario.expect_parked(&[(&first, "channel_closed"), (&second, "follower")]).await?;
        let row = found.of(&first).context("find its row")?;
        ensure!(row.attempts == 3, "expected three attempts: {row:?}");
        wait_slot_past(scenario, &second).await?;
        scenario.wait_published(500).await?;
        ensure!(scenario.connections().await? == before, "the relay reconnected to the broker");
        scenario.env.queue.bind(&missing, "#").await?;
        scenario.retry_all().await
    })
    .await
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn unroutable_event_is_retried_and_then_quarantined() -> Result<()> {
        // Run alone, because the test samples the slot's position during the few seconds of retries.
        let options = Options { keys: "order.#", alone: true, ..Options::default() }
            .set("quarantine.auto_retry", "false");
        run_scenario("unroutable", options, async |scenario| {
            scenario.watch_commits().await?;
            scenario.start_under_load().await?;
            let first = scenario
                .write_event(&TestEvent { routing_key: Some("nowhere"), ..TestEvent::new("a", 1) })
                .await?;
            // The aggregate's next event is routable but has to wait.
            let next = TestEvent { routing_key: Some("order.x"), ..TestEvent::new("a", 2) };
            let second = scenario.write_event(&next).await?;
            expect_slot_before(scenario, &first, async || Ok(false)).await?;

            let found = scenario.wait_parked(&second).await?;
            scenario.expect_parked(&[(&first, "unrouted"), (&second, "follower")]).await?;
            let row = found.of(&first).context("find its row")?;
            ensure!(row.attempts == 12, "expected all attempts made: {row:?}");
            let line = "event quarantined: returned with 312: no queue is bound for its route";
            let logged = scenario.relay().wait_log(line, LIMIT).await?;
            ensure!(
                logged.contains(&format!("position={} ", row.position)),
                "expected {} in {logged:?}",
                row.position
            );
            wait_slot_past(scenario, &first).await?;
            scenario.relay().wait_ready(LIMIT).await?;

            // A later event of the aggregate is parked too.
            let third = scenario.write_event(&TestEvent { seq: 3, ..next }).await?;
            scenario.wait_parked(&third).await?;
            wait_slot_past(scenario, &third).await?;
            scenario.env.queue.bind(scenario.env.name(), "nowhere").await?;
            scenario.retry_all().await?;
            // With its quarantine rows delivered, the aggregate is published directly again.
            scenario.write_event(&TestEvent { seq: 4, ..next }).await?;
            // The queue has no fault marker, so the oracle rejects any duplicate.
            scenario.verify().await?;
            ensure!(scenario.quarantine().await?.rows().len() == 3, "expected three rows, all delivered");
            Ok(())
        })
        .await
    }
}
