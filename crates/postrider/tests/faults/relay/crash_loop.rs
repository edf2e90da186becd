//! A relay that is killed soon after each start still advances the slot and resends few events.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use testenv::consumer::Consumer;
use testenv::eventually;
use testenv::writer::Load;
use tokio::time::{Instant, sleep_until};

use crate::support::{LIMIT, Options, Scenario, run_scenario, size};

/// How long each relay runs before it is killed.
const UPTIMES_MS: [u64; 10] = [300, 1_150, 420, 760, 330, 980, 510, 870, 360, 640];
const SHORT_UPTIME: Duration = Duration::from_millis(300);

/// Four writers produce about 700 events per second.
fn options() -> Options {
    let load = Load { orders: 200, writers: 4, transactions_per_second: Some(280.0), ..Load::default() };
    Options { load, alone: true, ..Options::default() }
}

impl Scenario {
    /// Starts a relay and kills it after `uptime`. To allow for a slow machine, the relay runs for at least
    /// three times as long as its first delivery took.
    async fn run_and_kill(&mut self, uptime: Duration, consumer: &Consumer) -> Result<()> {
        let seen = consumer.count();
        self.relays.push(self.program.run()?);
        let started = Instant::now();
        eventually("the relay's first delivery", LIMIT, async || Ok((consumer.count() > seen).then_some(())))
            .await?;
        sleep_until(started + uptime.max(3 * started.elapsed())).await;
        self.relay().kill().await.context("kill it")
    }
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn slot_advances_between_crashes() -> Result<()> {
        run_scenario("progress between crashes", options(), async |scenario| {
            let consumer = Consumer::start(&scenario.env.queue).await?;
            scenario.start_writer();
            let (mut runs, mut moved) = (0, 0);
            let mut previous = scenario.env.slot().await?.confirmed_flush_lsn;
            for _ in 0..size(20, 300) {
                scenario.run_and_kill(SHORT_UPTIME, &consumer).await?;
                let position = scenario.add_fault_marker_when_inactive().await?.confirmed_flush_lsn;
                runs += 1;
                moved += u32::from(position > previous);
                previous = position;
            }
            println!("the slot advanced in {moved} of {runs} runs");
            ensure!(moved * 10 >= runs * 9, "the slot advanced in only {moved} of {runs} runs");
            scenario.start_relay().await?;
            scenario.consumer = Some(consumer);
            scenario.verify().await.map(drop)
        })
        .await
    }

    #[tokio::test]
    async fn crash_loop_causes_few_duplicates() -> Result<()> {
        run_scenario("crash loop", options(), async |scenario| {
            let consumer = Consumer::start(&scenario.env.queue).await?;
            scenario.start_writer();
            for uptime in UPTIMES_MS {
                scenario.run_and_kill(Duration::from_millis(uptime), &consumer).await?;
                scenario.add_fault_marker_when_inactive().await?;
            }
            scenario.start_relay().await?;
            scenario.consumer = Some(consumer);
            let (verdict, _) = scenario.run_oracle(&[], LIMIT).await?;
            verdict.expect_clean()?;
            // The bound is relative because a slow machine increases both numbers. Acknowledging only once per
            // second would cause about four duplicates per event.
            ensure!(
                verdict.duplicates < verdict.committed,
                "{} duplicates of {} events",
                verdict.duplicates,
                verdict.committed
            );
            scenario.stop_relay(LIMIT).await
        })
        .await
    }
}
