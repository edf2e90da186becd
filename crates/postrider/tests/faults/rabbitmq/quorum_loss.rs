//! A quorum queue that has lost its majority confirms nothing. Events for other queues must still be
//! delivered.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use testenv::Cluster;
use testenv::consumer::{Consumer, Queue, QueueKind, drain};
use testenv::oracle::{QuarantineRow, State, judge};
use testenv::relay::Program;
use testenv::{Ctl, eventually};
use tokio::time::sleep;

use crate::support::{LIMIT, Options, run_scenario};

const LANES: usize = 4;
/// The time allowed for 100 events on the healthy route, which receives several hundred per second.
const PROGRESS_LIMIT: Duration = Duration::from_secs(30);

/// Counts the channels on one node. `list_channels` would also query the stopped node.
async fn channels(ctl: &Ctl) -> Result<usize> {
    let count = ctl.eval("length(rabbit_channel:list_local()).").await?;
    count.trim().parse().with_context(|| format!("read the number of channels: {count:?}"))
}

/// Checks repeatedly that the healthy route makes progress and that the number of channels stays bounded.
async fn expect_progress(consumer: &Consumer, ctl: &Ctl, samples: usize) -> Result<()> {
    let mut most = 0;
    for _ in 0..samples {
        let arrived = consumer.distinct();
        sleep(Duration::from_secs(1)).await;
        most = most.max(channels(ctl).await?);
        consumer.wait_distinct(arrived + 100, PROGRESS_LIMIT).await.context("see the healthy route flow")?;
    }
    println!("at most {most} channels without a majority");
    // Each lane has one active and at most one stalled channel, and the consumer has one. The broker also
    // keeps closed channels until the majority returns: the first of each lane, one for the second attempt,
    // and one probe per `retry.max_ms` during this minute.
    let closing = LANES + 1 + 2;
    ensure!((LANES..=2 * LANES + 1 + closing).contains(&most), "unexpected number of channels: {most}");
    Ok(())
}

/// Waits until a `doctor` finding appears or disappears, and returns the output.
async fn wait_found(doctor: &Program, number: &str, is_found: bool) -> Result<String> {
    let mut last = String::new();
    let waiting = eventually(format!("doctor to find {number}: {is_found}"), LIMIT, async || {
        last = doctor.output(&["doctor"]).await?.stdout;
        Ok((last.contains(number) == is_found).then_some(()))
    });
    waiting.await.with_context(|| last.clone())?;
    Ok(last)
}

/// Waits for a `doctor` finding, applies its fixes and waits until it disappears.
async fn fix_finding(doctor: &Program, number: &str, ctl: &Ctl) -> Result<()> {
    let page = wait_found(doctor, number, true).await?;
    let lines = page.lines().skip_while(|line| !line.contains(number)).skip(1);
    let fixes: Vec<_> = lines.map_while(|line| line.trim_start().strip_prefix("cure: ")).collect();
    ensure!(!fixes.is_empty(), "expected the fix for {number}: {page}");
    for fix in fixes {
        let args: Vec<_> = fix.split(' ').collect();
        ctl.run_program(args[0], &args[1..]).await?;
    }
    wait_found(doctor, number, false).await.map(drop)
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn queue_without_a_majority_does_not_block_other_routes() -> Result<()> {
        let mut cluster = Cluster::start().await?;
        let url = cluster.node().guest_url();
        let options = Options::default()
            .set("quarantine.auto_retry", "false")
            .set("rabbitmq.lanes", "4")
            .set("rabbitmq.confirm_timeout_ms", "3000")
            .set("retry.attempts", "2");
        run_scenario("majority lost", options, async |scenario| {
            // Use the cluster instead of the scenario's broker.
            let name = scenario.env.name().to_owned();
            scenario.env.queue.delete().await?;
            scenario.env.queue = Queue::declare(&url, &name, QueueKind::Classic, &[]).await?;
            scenario.env.queue.bind(&name, "order.#").await?;
            for idle in ["idle", "idler", "idlest"] {
                let idle =
                    Queue::declare(&url, &scenario.env.scope.named(idle), QueueKind::Quorum, &[]).await?;
                idle.bind(&name, "idle.#").await?;
            }
            scenario.program = scenario.program.clone().set("rabbitmq.url", &url);
            let management = cluster.node().management_url().context("the first node has the API")?;
            let doctor = scenario.program.clone().set("rabbitmq.management_url", management);
            // All queues were declared through one node, so it hosts every leader.
            fix_finding(&doctor, "PR-081", cluster.node().ctl()).await?;
            cluster.other().run(&["stop_app"]).await?;
            fix_finding(&doctor, "PR-080", cluster.node().ctl()).await?;
            let quorum =
                Queue::declare(&url, &scenario.env.scope.named("quorum"), QueueKind::Quorum, &[]).await?;
            quorum.bind(&name, "single.#").await?;
            // This queue's node is never stopped, so the broker redelivers nothing to the consumer.
            let healthy = Consumer::start(&scenario.env.queue).await?;
            scenario.start_under_load().await?;
            scenario.write_events(1, 50).await?;
            eventually("the quorum queue to fill", LIMIT, async || {
                Ok((quorum.depth().await? >= 50).then_some(()))
            })
            .await?;

            scenario.env.add_fault_marker().await?;
            cluster.lose_majority().await?;
            scenario.write_events(101, 200).await?;
            expect_progress(&healthy, cluster.node().ctl(), 10).await?;
            let tried = |row: &&QuarantineRow| row.reason == "unconfirmed" && row.attempts == 2;
            let found = scenario
                .wait_quarantine("200 events in quarantine", |found| found.rows().len() >= 200)
                .await?;
            ensure!(
                found.rows().iter().any(|row| tried(&row)),
                "expected an event that was tried twice: {found:?}"
            );
            ensure!(
                found.rows().iter().all(|row| row.reason == "unconfirmed"),
                "expected all unconfirmed: {found:?}"
            );
            // The route is now known to fail, so only probes are published to it.
            scenario.write_events(301, 200).await?;
            let found = scenario
                .wait_quarantine("400 events in quarantine", |found| found.rows().len() >= 400)
                .await?;
            let untried = found.rows().iter().filter(|row| row.attempts == 0).count();
            println!("{untried} of {} events went to quarantine untried", found.rows().len());
            ensure!(untried >= 190, "only {untried} events were quarantined without an attempt");
            expect_progress(&healthy, cluster.node().ctl(), 3).await?;
            wait_found(&doctor, "PR-080", true).await?;

            cluster.regain_majority().await?;
            wait_found(&doctor, "PR-080", false).await?;
            // A probe discovers that the route works again.
            let mut next = 1001;
            eventually("new events to flow", LIMIT, async || {
                scenario.write_events(next, 1).await?;
                next += 1;
                let waits = scenario.relay().status().await?["outstanding"]["bad_routes"] != 0;
                sleep(Duration::from_millis(200)).await;
                Ok((!waits).then_some(()))
            })
            .await?;
            let quarantined = scenario.quarantine().await?.rows().len();
            scenario.write_events(2001, 100).await?;
            scenario.wait_published(200).await?;
            let found = scenario.quarantine().await?;
            ensure!(found.rows().len() == quarantined, "more events were quarantined after the recovery");
            scenario.retry_all().await?;

            let mut writer = scenario.writer.take().context("the writer is running")?;
            writer.stop().await?;
            scenario.wait_acknowledged().await?;
            // The two queues hold different aggregates, so they can be read in any order.
            let truth = scenario.env.truth().await?;
            let orders = truth.events().filter(|event| event.aggregate_type == "order").count();
            healthy.wait_distinct(orders, LIMIT).await?;
            let mut deliveries = healthy.stop().await?;
            deliveries.extend(drain(&quorum).await?);
            let quarantine = scenario.quarantine().await?;
            ensure!(
                quarantine.in_state(State::Delivered).count() == quarantined,
                "expected all rows delivered"
            );
            let verdict = judge(&truth.with(&quarantine), &deliveries, &[]);
            verdict.expect_clean()?;
            ensure!(verdict.quarantined == 0, "expected nothing left in quarantine:\n{verdict}");
            println!("{} events, {} duplicates", verdict.committed, verdict.duplicates);
            quorum.delete().await?;
            scenario.stop_relay(LIMIT).await
        })
        .await
    }
}
