//! A relay that is killed soon after each start: the slot moves nevertheless, and little is sent again.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use testenv::consumer::Consumer;
use testenv::eventually;
use testenv::writer::Load;
use tokio::time::{Instant, sleep_until};

use crate::support::{LIMIT, Options, Scenario, run_scenario, size};

/// From the start of a process to its death.
const LIVES_MS: [u64; 10] = [300, 1_150, 420, 760, 330, 980, 510, 870, 360, 640];
/// Of a relay that dies all the time.
const SHORT_LIFE: Duration = Duration::from_millis(300);

/// Four writers, about 700 events a second.
fn options() -> Options {
    let load = Load { orders: 200, writers: 4, transactions_per_second: Some(280.0), ..Load::default() };
    Options { load, alone: true, ..Options::default() }
}

#[tokio::test]
async fn ten_short_lives_repeat_little() -> Result<()> {
    run_scenario("ten short lives", options(), async |scenario| {
        let consumer = Consumer::start(&scenario.rig.queue).await?;
        scenario.start_writer();
        for life in LIVES_MS {
            scenario.live(Duration::from_millis(life), &consumer).await?;
            scenario.mark_free().await?;
        }
        scenario.start_relay().await?;
        scenario.consumer = Some(consumer);
        let (verdict, _) = scenario.run_oracle(&[], LIMIT).await?;
        verdict.expect_clean()?;
        // With the position reported once a second there were 24,000 copies of 5,400 events. A share, since a slow
        // machine makes both numbers larger.
        ensure!(
            verdict.duplicates < verdict.committed,
            "repeat little: {} of {} events",
            verdict.duplicates,
            verdict.committed
        );
        scenario.stop_relay(LIMIT).await
    })
    .await
}

#[tokio::test]
async fn the_slot_moves_in_each_short_life() -> Result<()> {
    run_scenario("each life moves the slot", options(), async |scenario| {
        let consumer = Consumer::start(&scenario.rig.queue).await?;
        scenario.start_writer();
        let (mut lives, mut moved) = (0, 0);
        let mut stood = scenario.rig.slot().await?.confirmed_flush_lsn;
        for _ in 0..size(20, 300) {
            scenario.live(SHORT_LIFE, &consumer).await?;
            let stands = scenario.mark_free().await?.confirmed_flush_lsn;
            lives += 1;
            moved += u32::from(stands > stood);
            stood = stands;
        }
        println!("the slot moved in {moved} of {lives} lives");
        ensure!(moved * 10 >= lives * 9, "move the slot in nine of ten lives: {moved} of {lives}");
        scenario.start_relay().await?;
        scenario.consumer = Some(consumer);
        scenario.verify().await.map(drop)
    })
    .await
}

impl Scenario {
    /// A relay that dies after so long, wherever it is. On a machine that hardly has the time to start a process, the
    /// life lasts until it has done something, and twice as long again: where a start takes long, so does a report.
    async fn live(&mut self, life: Duration, consumer: &Consumer) -> Result<()> {
        let seen = consumer.count();
        self.relays.push(self.program.run()?);
        let began = Instant::now();
        eventually("the first delivery of a life", LIMIT, async || {
            Ok((consumer.count() > seen).then_some(()))
        })
        .await?;
        sleep_until(began + life.max(3 * began.elapsed())).await;
        self.relay().kill().await.context("kill it")
    }
}
