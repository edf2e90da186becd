//! A broker that allows less than the relay would like: fewer channels, smaller frames.

use anyhow::{Context as _, Result, ensure};
use testenv::RabbitMqOptions;
use testenv::oracle::State;

use crate::support::{Options, Scenario, TestEvent, run_scenario};

/// A relay with so many lanes, and a broker with these lines in its `rabbitmq.conf`.
fn options(lanes: &'static str, conf: &[(&str, &str)]) -> Options {
    let settings = conf.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
    let broker = Some(RabbitMqOptions { settings, ..RabbitMqOptions::default() });
    Options { broker, keys: "order.#", ..Options::default() }.set("rabbitmq.lanes", lanes)
}

/// Under load a message closes its channel, whose number lapin does not use again, and another is returned; nothing
/// else comes to harm.
async fn lives_with(scenario: &mut Scenario) -> Result<()> {
    scenario.rig.queue.bind(scenario.rig.name(), "single.#").await?;
    scenario.start_under_load().await?;
    scenario.rig.mark().await?;
    let missing = scenario.rig.scope.named("missing");
    let closes = TestEvent { exchange: Some(&missing), ..TestEvent::new("closes its channel", 1) };
    let returns = TestEvent { routing_key: Some("nowhere"), ..TestEvent::new("is returned", 1) };
    let [closes, returns] = [scenario.write_event(&closes).await?, scenario.write_event(&returns).await?];
    scenario.wait_parked(&closes).await?;
    scenario.wait_parked(&returns).await?;
    scenario.wait_published(500).await?;
    scenario.verify_with_quarantined(&[&closes, &returns]).await.map(drop)
}

#[tokio::test]
async fn a_broker_with_fewer_channels_than_lanes_is_used_with_fewer_lanes() -> Result<()> {
    let options = options("8", &[("channel_max", "3")]).set("retry.attempts", "3");
    run_scenario("fewer channels than lanes", options, async |scenario| {
        lives_with(scenario).await?;
        let found = scenario.program.output(&["doctor"]).await?.stdout;
        ensure!(found.contains("set rabbitmq.lanes = 3"), "find it named: {found}");
        let mended = scenario.program.clone().set("rabbitmq.lanes", "3");
        let found = mended.output(&["doctor"]).await?.stdout;
        ensure!(!found.contains("channels a connection"), "find it mended: {found}");
        let log = scenario.relay().log_text();
        ensure!(log.contains("fewer channels than rabbitmq.lanes"), "find a warning in the log");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn as_many_channels_as_lanes_are_enough() -> Result<()> {
    let options = options("4", &[("channel_max", "4")]).set("retry.attempts", "3");
    run_scenario("as many channels as lanes", options, lives_with).await
}

#[tokio::test]
async fn one_channel_is_enough() -> Result<()> {
    let options = options("8", &[("channel_max", "1")]).set("retry.attempts", "3");
    run_scenario("one channel", options, lives_with).await
}

/// An event with one header of so many bytes.
async fn write_headed(scenario: &Scenario, name: &str, bytes: usize) -> Result<String> {
    let headers = format!("{{ \"long\": \"{}\" }}", "x".repeat(bytes));
    scenario.write_event(&TestEvent { headers: Some(&headers), ..TestEvent::new(name, 1) }).await
}

/// How many bytes the headers of a quarantined event take, by its row.
async fn header_bytes(scenario: &Scenario, id: &str) -> Result<usize> {
    let sql = scenario.rig.sql().await?;
    let find = "select substring(detail from 'its headers take (\\d+) bytes') from postrider.quarantine
                 where message_id = $1";
    let found: Option<String> = sql.query_one(find, &[&id]).await.context("find the row")?.get(0);
    found.context("find how many bytes")?.parse().context("read how many bytes")
}

#[tokio::test]
async fn small_frames_carry_large_bodies_and_no_larger_headers() -> Result<()> {
    const FRAME_MAX: usize = 8192;
    let options = options("8", &[("frame_max", "8192")]);
    run_scenario("small frames", options, async |scenario| {
        scenario.rig.queue.bind(scenario.rig.name(), "single.#").await?;
        scenario.start_under_load().await?;
        let connections = scenario.connections().await?;
        for (at, payload_bytes) in
            [8183, 8184, 8185, 16_368, 16_369, 100_000, 5_000_000].into_iter().enumerate()
        {
            let name = format!("large body {at}");
            scenario.write_event(&TestEvent { payload_bytes, ..TestEvent::new(&name, 1) }).await?;
        }
        let far_over = write_headed(scenario, "headers 00", 9000).await?;
        scenario.wait_parked(&far_over).await?;
        let fits = 9000 - (header_bytes(scenario, &far_over).await? - FRAME_MAX);
        // The position in the headers may be a digit longer or shorter by now.
        let mut headed = Vec::new();
        for (at, bytes) in (fits - 8..=fits + 8).enumerate() {
            headed.push(write_headed(scenario, &format!("headers {:02}", at + 1), bytes).await?);
        }
        scenario.wait_published(200).await?;
        scenario.wait_acknowledged().await?;
        let found = scenario.quarantine().await?;
        let kept: Vec<_> =
            found.in_state(State::Parked).filter_map(|row| row.message_id.as_deref()).collect();
        println!(
            "{} of {} events with headers about {FRAME_MAX} bytes fit",
            1 + headed.len() - kept.len(),
            headed.len()
        );
        ensure!(
            found.rows().iter().all(|row| row.reason == "header_too_large"),
            "find all put aside for their headers: {found:?}"
        );
        // The smallest go, the largest do not, and the border between them is one.
        let border = headed.len() + 1 - kept.len();
        ensure!(
            (6..12).contains(&border) && kept[1..] == headed[border..],
            "find the border: {border}, {kept:?}"
        );
        ensure!(scenario.connections().await? == connections, "keep the connection");
        scenario.verify_with_quarantined(&kept).await?;
        ensure!(
            !scenario.relay().log_text().contains("no connection to RabbitMQ"),
            "keep the connection to the end"
        );
        Ok(())
    })
    .await
}

#[tokio::test]
async fn the_smallest_frames_are_enough_and_doctor_says_what_it_cannot_see() -> Result<()> {
    let options = options("8", &[("frame_max", "4096")]);
    run_scenario("smallest frames", options, async |scenario| {
        scenario.start_under_load().await?;
        let done = scenario.program.output(&["doctor"]).await?;
        ensure!(
            done.stdout.contains("frame_max of the broker is below 8192"),
            "find it named: {}",
            done.stdout
        );
        scenario.verify().await.map(drop)
    })
    .await
}
