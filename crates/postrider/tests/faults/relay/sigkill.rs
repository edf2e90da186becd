//! The relay is killed repeatedly while it has unconfirmed events.

use anyhow::{Result, ensure};
use testenv::consumer::{Consumer, Delivery, Position};
use testenv::writer::{self, Load};

use crate::support::{LIMIT, Options, run_scenario};

#[tokio::test]
async fn three_sigkills_under_load() -> Result<()> {
    kill_under_load(3, 2_500).await
}

mod extended {
    #[tokio::test]
    async fn ten_sigkills_under_load() -> anyhow::Result<()> {
        super::kill_under_load(10, 6_000).await
    }
}

/// Kills the relay repeatedly while it works through a backlog that lasts through all kills.
async fn kill_under_load(kills: usize, backlog: u64) -> Result<()> {
    // With few, randomly chosen aggregates, queue lengths differ and newer events overtake older ones.
    let load = Load { orders: 40, ..Load::default() };
    let gentle = Load { transactions_per_second: Some(200.0), seed: 2, ..load.clone() };
    let options = Options { load: gentle, ..Options::default() }
        .set("limits.in_flight_events", "2000")
        // The slot has to advance during each short run.
        .set("postgres.report_every_ms", "100");
    run_scenario("kills", options, async |scenario| {
        scenario.watch_commits().await?;
        writer::write(&scenario.env.scope.admin_url(), &load, backlog).await?;
        let consumer = Consumer::start(&scenario.env.queue).await?;
        scenario.start_writer();
        for number in 0..kills {
            scenario.start_relay().await?;
            // Vary the amount of progress between kills.
            consumer.wait_distinct(consumer.distinct() + 200 + 50 * number, LIMIT).await?;
            let outstanding = scenario.wait_outstanding(100).await?;
            scenario.relay().kill().await?;
            let slot = scenario.add_fault_marker_when_inactive().await?;
            let markers =
                |deliveries: &[Delivery]| deliveries.iter().filter_map(Delivery::fault_marker).count();
            consumer
                .wait_until("the fault marker that follows the kill", LIMIT, |deliveries| {
                    markers(deliveries) == number + 1
                })
                .await?;
            scenario.ensure_nothing_passed(&slot, &consumer).await?;
            println!(
                "kill {number}: {outstanding} events outstanding, the slot at {}",
                slot.confirmed_flush_lsn
            );
        }
        scenario.start_relay().await?;
        scenario.consumer = Some(consumer);
        let deliveries = scenario.verify().await?;
        for (number, count) in unconfirmed(&deliveries).into_iter().enumerate() {
            println!("kill {number}: {count} events were read and certainly not confirmed");
            ensure!(count > 0, "expected events that were unconfirmed at kill {number}");
        }
        Ok(())
    })
    .await
}

/// For each kill, counts the events that the relay had read but not delivered. An event was certainly read if
/// one with a later position was delivered.
fn unconfirmed(deliveries: &[Delivery]) -> Vec<usize> {
    let mut counts = Vec::new();
    let mut arrived = std::collections::HashSet::new();
    let mut rest = deliveries;
    while let Some(end) = rest.iter().position(|delivery| delivery.fault_marker().is_some()) {
        let (run, later) = (&rest[..end], &rest[end + 1..]);
        arrived.extend(run.iter().map(Delivery::message_id));
        let furthest = run.iter().filter_map(Delivery::position).max();
        let read = |position: Position| furthest.is_some_and(|furthest| position < furthest);
        let mut missing: Vec<_> = later
            .iter()
            .filter(|delivery| delivery.position().is_some_and(read))
            .map(Delivery::message_id)
            .filter(|id| !arrived.contains(id))
            .collect();
        missing.sort_unstable();
        missing.dedup();
        counts.push(missing.len());
        rest = later;
    }
    counts
}
