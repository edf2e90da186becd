//! One event cannot be delivered: it is outstanding until its row in quarantine is committed, and nobody else waits for it.

use anyhow::{Context as _, Result, ensure};
use testenv::oracle::{Commit, Slot};

use crate::support::{LIMIT, Options, Scenario, TestEvent, run_scenario, survives};

/// The commit of an event, and the one before it.
async fn around(scenario: &Scenario, message_id: &str) -> Result<[Commit; 2]> {
    let truth = scenario.rig.truth().await?;
    let commits = scenario.commits().await?;
    let event = truth.event(message_id).context("find the event in the ledger")?;
    let commit = commits.of(event).context("find the event's commit")?;
    let before = commits.before(commit.commit_lsn).context("find the commit before it")?;
    Ok([before, commit])
}

/// Watches the slot for as long as the event has no row: it gets to the commit before, and no further.
async fn stands_before(
    scenario: &Scenario,
    message_id: &str,
    until: impl AsyncFn() -> Result<bool>,
) -> Result<()> {
    let [before, commit] = around(scenario, message_id).await?;
    let sql = scenario.rig.sql().await?;
    let reached = |slot: &Slot| slot.confirmed_flush_lsn >= before.end_lsn;
    Slot::wait(&sql, scenario.rig.name(), "at the commit before", LIMIT, reached).await?;
    let mut looks = 0;
    while !until().await? {
        let stands = scenario.rig.slot().await?.confirmed_flush_lsn;
        // The slot first: a row that comes in between excuses nothing.
        if scenario.quarantine().await?.of(message_id).is_some() {
            break;
        }
        ensure!(
            before.end_lsn <= stands && stands < commit.commit_lsn,
            "find the slot at or behind {} and before {}: it stands at {stands}",
            before.end_lsn,
            commit.commit_lsn
        );
        looks += 1;
    }
    println!("the slot stood before {} at {looks} looks", commit.commit_lsn);
    ensure!(looks > 3, "see the slot stand still: only {looks} looks");
    Ok(())
}

/// The event has its row, and the slot goes on.
async fn goes_on(scenario: &Scenario, message_id: &str) -> Result<()> {
    let [_, commit] = around(scenario, message_id).await?;
    let sql = scenario.rig.sql().await?;
    let passed = |slot: &Slot| slot.confirmed_flush_lsn >= commit.end_lsn;
    Slot::wait(&sql, scenario.rig.name(), "past the commit", LIMIT, passed).await.map(drop)
}

#[tokio::test]
async fn an_unroutable_event_is_tried_and_then_put_aside() -> Result<()> {
    // It counts what passes within the seconds of its attempts.
    let options = Options { keys: "order.#", alone: true, ..Options::default() };
    run_scenario("unroutable", options, async |scenario| {
        scenario.watch_commits().await?;
        scenario.start_under_load().await?;
        let first = scenario
            .write_event(&TestEvent { routing_key: Some("nowhere"), ..TestEvent::new("a", 1) })
            .await?;
        // The next of its aggregate would be routed, and waits.
        let next = TestEvent { routing_key: Some("order.x"), ..TestEvent::new("a", 2) };
        let second = scenario.write_event(&next).await?;
        let depth = scenario.rig.queue.depth().await?;
        stands_before(scenario, &first, async || Ok(false)).await?;
        let flowed = scenario.rig.queue.depth().await? - depth;
        ensure!(flowed >= 1000, "see 1,000 others pass while it is tried: {flowed}");

        let found = scenario.wait_parked(&second).await?;
        scenario.expect_parked(&[(&first, "unrouted"), (&second, "follower")]).await?;
        let row = found.of(&first).context("find its row")?;
        ensure!(row.attempts == 12, "find all attempts made: {row:?}");
        let line = "event quarantined: returned with 312: no queue is bound for its route";
        let told = scenario.relay().wait_log(line, LIMIT).await?;
        ensure!(told.contains(&format!("position={} ", row.position)), "find {} in {told:?}", row.position);
        goes_on(scenario, &first).await?;
        scenario.relay().wait_ready(LIMIT).await?;

        // One that comes later is parked behind them.
        let third = scenario.write_event(&TestEvent { seq: 3, ..next }).await?;
        scenario.wait_parked(&third).await?;
        goes_on(scenario, &third).await?;
        scenario.rig.queue.bind(scenario.rig.name(), "nowhere").await?;
        scenario.retry_all().await?;
        // And with nothing left in quarantine the aggregate is as any other.
        scenario.write_event(&TestEvent { seq: 4, ..next }).await?;
        // Without a mark no copy is forgiven.
        scenario.verify().await?;
        ensure!(scenario.quarantine().await?.rows().len() == 3, "find three rows, all delivered");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn an_event_is_owed_until_its_row_is_committed() -> Result<()> {
    let options = Options { keys: "order.#", ..Options::default() }.set("retry.attempts", "2");
    run_scenario("quarantine out of reach", options, async |scenario| {
        scenario.watch_commits().await?;
        scenario.start_under_load().await?;
        // Whoever wants to write there waits.
        let lock = scenario.rig.sql().await?;
        lock.batch_execute("begin; lock table postrider.quarantine in share mode").await?;
        let first = scenario
            .write_event(&TestEvent { routing_key: Some("nowhere"), ..TestEvent::new("a", 1) })
            .await?;
        scenario.relay().wait_log("event quarantined", LIMIT).await?;
        let depth = scenario.rig.queue.depth().await?;
        let enough = async || Ok(scenario.rig.queue.depth().await? >= depth + 1000);
        stands_before(scenario, &first, enough).await?;
        ensure!(scenario.quarantine().await?.rows().is_empty(), "find no row while the table is locked");
        lock.batch_execute("commit").await?;
        scenario.wait_parked(&first).await?;
        goes_on(scenario, &first).await?;
        // Without a mark no copy is forgiven.
        scenario.verify_with_quarantined(&[&first]).await.map(drop)
    })
    .await
}

#[tokio::test]
async fn an_event_that_closes_its_channel_is_put_aside_at_once() -> Result<()> {
    survives("missing exchange", Options::default(), async |scenario| {
        scenario.watch_commits().await?;
        let before = scenario.connections().await?;
        ensure!(before.len() == 1, "find the relay's connection: {before:?}");
        let missing = scenario.rig.scope.named("missing");
        let first =
            scenario.write_event(&TestEvent { exchange: Some(&missing), ..TestEvent::new("a", 1) }).await?;
        let second = scenario.write_event(&TestEvent::new("a", 2)).await?;
        let found = scenario.wait_parked(&second).await?;
        scenario.expect_parked(&[(&first, "channel_closed"), (&second, "follower")]).await?;
        let row = found.of(&first).context("find its row")?;
        ensure!(row.attempts == 1, "find it put aside at once: {row:?}");
        goes_on(scenario, &second).await?;
        scenario.wait_published(500).await?;
        ensure!(scenario.connections().await? == before, "keep the connection");
        scenario.rig.queue.bind(&missing, "#").await?;
        scenario.retry_all().await
    })
    .await
}
