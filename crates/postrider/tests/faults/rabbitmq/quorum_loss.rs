//! A cluster loses its majority: the quorum queue confirms nothing, and the queue beside it never feels that.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use testenv::Cluster;
use testenv::consumer::{Consumer, Queue, QueueKind, drain};
use testenv::oracle::{Kept, State, judge};
use testenv::relay::Program;
use testenv::{Ctl, eventually};
use tokio::time::sleep;

use crate::support::{LIMIT, Options, run_scenario};

const LANES: usize = 4;
/// For a hundred events of the healthy route, which has several hundred a second.
const LOOK_LIMIT: Duration = Duration::from_secs(30);

/// The channels on the node; nobody but the relay keeps any. `list_channels` would ask the dead node too.
async fn channels(ctl: &Ctl) -> Result<usize> {
    let count = ctl.eval("length(rabbit_channel:list_local()).").await?;
    count.trim().parse().with_context(|| format!("read the number of channels: {count:?}"))
}

/// Look by look, a second apart at least, events of the healthy route are confirmed, and the channels stay few.
async fn flows(consumer: &Consumer, ctl: &Ctl, looks: usize) -> Result<()> {
    let mut most = 0;
    for _ in 0..looks {
        let arrived = consumer.distinct();
        sleep(Duration::from_secs(1)).await;
        most = most.max(channels(ctl).await?);
        consumer.wait_distinct(arrived + 100, LOOK_LIMIT).await.context("see the healthy route flow")?;
    }
    println!("while the other queue is deaf: at most {most} channels");
    // The relay's lanes and strays, and the consumer's one. Beside them those that were closed and that the broker
    // keeps until the majority is back: the first of each lane, their event's second attempt, and a probe for each
    // `retry.max_ms` of the minute that this takes.
    let kept = LANES + 1 + 2;
    ensure!(
        (LANES..=2 * LANES + 1 + kept).contains(&most),
        "find a stray channel a lane at most: {most} channels"
    );
    Ok(())
}

/// Waits until `doctor` finds this number, or not any more, and returns what it says.
async fn wait_found(doctor: &Program, number: &str, is_found: bool) -> Result<String> {
    let mut last = String::new();
    let waiting = eventually(format!("doctor to find {number}: {is_found}"), LIMIT, async || {
        last = doctor.output(&["doctor"]).await?.stdout;
        Ok((last.contains(number) == is_found).then_some(()))
    });
    waiting.await.with_context(|| last.clone())?;
    Ok(last)
}

/// Waits until `doctor` finds this number, does what it prints for it, and waits until it is gone.
async fn treat(doctor: &Program, number: &str, ctl: &Ctl) -> Result<()> {
    let page = wait_found(doctor, number, true).await?;
    let lines = page.lines().skip_while(|line| !line.contains(number)).skip(1);
    let cures: Vec<_> = lines.map_while(|line| line.trim_start().strip_prefix("cure: ")).collect();
    ensure!(!cures.is_empty(), "find the cure of {number}: {page}");
    for cure in cures {
        let words: Vec<_> = cure.split(' ').collect();
        ctl.run_program(words[0], &words[1..]).await?;
    }
    wait_found(doctor, number, false).await.map(drop)
}

#[tokio::test]
async fn a_queue_without_its_majority_stops_nobody_else() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let url = cluster.node().guest_url();
    let options = Options::default()
        .set("rabbitmq.lanes", "4")
        .set("rabbitmq.confirm_timeout_ms", "3000")
        .set("retry.attempts", "2");
    run_scenario("majority lost", options, async |scenario| {
        // The usual broker rests.
        let name = scenario.rig.name().to_owned();
        scenario.rig.queue.delete().await?;
        scenario.rig.queue = Queue::declare(&url, &name, QueueKind::Classic, &[]).await?;
        scenario.rig.queue.bind(&name, "order.#").await?;
        for idle in ["idle", "idler", "idlest"] {
            let idle = Queue::declare(&url, &scenario.rig.scope.named(idle), QueueKind::Quorum, &[]).await?;
            idle.bind(&name, "idle.#").await?;
        }
        scenario.program = scenario.program.clone().set("rabbitmq.url", &url);
        let management = cluster.node().management_url().context("the first node has the API")?;
        let doctor = scenario.program.clone().set("rabbitmq.management_url", management);
        // All were declared by way of one node.
        treat(&doctor, "PR-081", cluster.node().ctl()).await?;
        cluster.other().run(&["stop_app"]).await?;
        treat(&doctor, "PR-080", cluster.node().ctl()).await?;
        let quorum =
            Queue::declare(&url, &scenario.rig.scope.named("quorum"), QueueKind::Quorum, &[]).await?;
        quorum.bind(&name, "single.#").await?;
        // Its node is never taken away, so that this is exact.
        let healthy = Consumer::start(&scenario.rig.queue).await?;
        scenario.start_under_load().await?;
        scenario.write_events(1, 50).await?;
        eventually("the quorum queue to fill", LIMIT, async || {
            Ok((quorum.depth().await? >= 50).then_some(()))
        })
        .await?;

        scenario.rig.mark().await?;
        cluster.lose_majority().await?;
        scenario.write_events(101, 200).await?;
        flows(&healthy, cluster.node().ctl(), 10).await?;
        let tried = |row: &&Kept| row.reason == "unconfirmed" && row.attempts == 2;
        let found =
            scenario.wait_quarantine("200 events in quarantine", |found| found.rows().len() >= 200).await?;
        ensure!(found.rows().iter().any(|row| tried(&row)), "find an event that was tried twice: {found:?}");
        ensure!(
            found.rows().iter().all(|row| row.reason == "unconfirmed"),
            "find all unconfirmed: {found:?}"
        );
        // The route is known now: new events of it are not tried, but for its probes.
        scenario.write_events(301, 200).await?;
        let found =
            scenario.wait_quarantine("400 events in quarantine", |found| found.rows().len() >= 400).await?;
        let untried = found.rows().iter().filter(|row| row.attempts == 0).count();
        println!("{untried} of {} events went to quarantine untried", found.rows().len());
        ensure!(untried >= 190, "find new events put aside at once: only {untried}");
        flows(&healthy, cluster.node().ctl(), 3).await?;
        wait_found(&doctor, "PR-080", true).await?;

        cluster.regain_majority().await?;
        wait_found(&doctor, "PR-080", false).await?;
        // Nobody tells the relay: one of the new events finds out, and they flow.
        let mut next = 1001;
        eventually("new events to flow", LIMIT, async || {
            scenario.write_events(next, 1).await?;
            next += 1;
            let waits = scenario.relay().status().await?["outstanding"]["bad_routes"] != 0;
            sleep(Duration::from_millis(200)).await;
            Ok((!waits).then_some(()))
        })
        .await?;
        let put_aside = scenario.quarantine().await?.rows().len();
        scenario.write_events(2001, 100).await?;
        scenario.wait_published(200).await?;
        let found = scenario.quarantine().await?;
        ensure!(found.rows().len() == put_aside, "put no more events aside");
        scenario.retry_all().await?;

        let mut writer = scenario.writer.take().context("find the shop open")?;
        writer.stop().await?;
        scenario.wait_acknowledged().await?;
        // The aggregates of the two queues are different ones, so that it does not matter which is read first.
        let truth = scenario.rig.truth().await?;
        let orders = truth.events().filter(|event| event.aggregate_type == "order").count();
        healthy.wait_distinct(orders, LIMIT).await?;
        let mut deliveries = healthy.stop().await?;
        deliveries.extend(drain(&quorum).await?);
        let quarantine = scenario.quarantine().await?;
        ensure!(quarantine.in_state(State::Delivered).count() == put_aside, "find all rows delivered");
        let verdict = judge(&truth.with(&quarantine), &deliveries, &[]);
        verdict.expect_clean()?;
        ensure!(verdict.quarantined == 0, "find nothing left in quarantine:\n{verdict}");
        println!("{} events, {} copies", verdict.committed, verdict.duplicates);
        quorum.delete().await?;
        scenario.stop_relay(LIMIT).await
    })
    .await
}
