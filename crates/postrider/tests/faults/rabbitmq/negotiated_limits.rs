//! Brokers with a low `channel_max` or `frame_max`.

use anyhow::{Context as _, Result, ensure};
use testenv::RabbitMqOptions;
use testenv::oracle::State;

use crate::support::{Options, Scenario, TestEvent, run_scenario};

/// Sets `rabbitmq.lanes` and starts a broker with these lines in its `rabbitmq.conf`.
fn options(lanes: &'static str, conf: &[(&str, &str)]) -> Options {
    let settings = conf.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
    let broker = Some(RabbitMqOptions { settings, ..RabbitMqOptions::default() });
    Options { broker, keys: "order.#", ..Options::default() }.set("rabbitmq.lanes", lanes)
}

/// Under load, one message closes its channel and another is returned. No other event may be affected.
async fn survives_channel_errors(scenario: &mut Scenario) -> Result<()> {
    scenario.env.queue.bind(scenario.env.name(), "single.#").await?;
    scenario.start_under_load().await?;
    scenario.env.add_fault_marker().await?;
    let missing = scenario.env.scope.named("missing");
    let closes = TestEvent { exchange: Some(&missing), ..TestEvent::new("closes its channel", 1) };
    let returns = TestEvent { routing_key: Some("nowhere"), ..TestEvent::new("is returned", 1) };
    let [closes, returns] = [scenario.write_event(&closes).await?, scenario.write_event(&returns).await?];
    scenario.wait_parked(&closes).await?;
    scenario.wait_parked(&returns).await?;
    scenario.wait_published(500).await?;
    scenario.verify_with_quarantined(&[&closes, &returns]).await.map(drop)
}

/// Writes an event with a header value of `bytes` bytes.
async fn write_with_header(scenario: &Scenario, name: &str, bytes: usize) -> Result<String> {
    let headers = format!("{{ \"long\": \"{}\" }}", "x".repeat(bytes));
    scenario.write_event(&TestEvent { headers: Some(&headers), ..TestEvent::new(name, 1) }).await
}

/// Reads the encoded header size from the `detail` of a quarantine row.
async fn header_bytes(scenario: &Scenario, id: &str) -> Result<usize> {
    let sql = scenario.env.sql().await?;
    let find = "select substring(detail from 'its headers take (\\d+) bytes') from postrider.quarantine
                 where message_id = $1";
    let found: Option<String> = sql.query_one(find, &[&id]).await.context("find the row")?.get(0);
    found.context("find how many bytes")?.parse().context("read how many bytes")
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn frame_max_limits_headers_but_not_bodies() -> Result<()> {
        const FRAME_MAX: usize = 8192;
        let options = options("8", &[("frame_max", "8192")]);
        run_scenario("small frames", options, async |scenario| {
            scenario.env.queue.bind(scenario.env.name(), "single.#").await?;
            scenario.start_under_load().await?;
            let connections = scenario.connections().await?;
            for (at, payload_bytes) in
                [8183, 8184, 8185, 16_368, 16_369, 100_000, 5_000_000].into_iter().enumerate()
            {
                let name = format!("large body {at}");
                scenario.write_event(&TestEvent { payload_bytes, ..TestEvent::new(&name, 1) }).await?;
            }
            let far_over = write_with_header(scenario, "headers 00", 9000).await?;
            scenario.wait_parked(&far_over).await?;
            let fits = 9000 - (header_bytes(scenario, &far_over).await? - FRAME_MAX);
            // The position in the headers may be a digit longer or shorter by now.
            let mut ids = Vec::new();
            for (at, bytes) in (fits - 8..=fits + 8).enumerate() {
                ids.push(write_with_header(scenario, &format!("headers {:02}", at + 1), bytes).await?);
            }
            scenario.wait_published(200).await?;
            scenario.wait_acknowledged().await?;
            let found = scenario.quarantine().await?;
            let quarantined: Vec<_> =
                found.in_state(State::Parked).filter_map(|row| row.message_id.as_deref()).collect();
            println!(
                "{} of {} events with headers about {FRAME_MAX} bytes fit",
                1 + ids.len() - quarantined.len(),
                ids.len()
            );
            ensure!(
                found.rows().iter().all(|row| row.reason == "header_too_large"),
                "expected only header_too_large: {found:?}"
            );
            // All events below one size are delivered, and all others are quarantined.
            let boundary = ids.len() + 1 - quarantined.len();
            ensure!(
                (6..12).contains(&boundary) && quarantined[1..] == ids[boundary..],
                "unexpected boundary: {boundary}, {quarantined:?}"
            );
            ensure!(scenario.connections().await? == connections, "the relay reconnected to the broker");
            scenario.verify_with_quarantined(&quarantined).await?;
            ensure!(
                !scenario.relay().log_text().contains("no connection to RabbitMQ"),
                "the relay reconnected to the broker"
            );
            Ok(())
        })
        .await
    }

    #[tokio::test]
    async fn relay_uses_fewer_lanes_when_channels_are_limited() -> Result<()> {
        let options = options("8", &[("channel_max", "3")]).set("retry.attempts", "3");
        run_scenario("fewer channels than lanes", options, async |scenario| {
            survives_channel_errors(scenario).await?;
            let found = scenario.program.output(&["doctor"]).await?.stdout;
            ensure!(found.contains("set rabbitmq.lanes = 3"), "expected the fix: {found}");
            let fixed = scenario.program.clone().set("rabbitmq.lanes", "3");
            let found = fixed.output(&["doctor"]).await?.stdout;
            ensure!(!found.contains("channels per connection"), "the finding remains: {found}");
            let log = scenario.relay().log_text();
            ensure!(log.contains("fewer channels than rabbitmq.lanes"), "expected a warning in the log");
            Ok(())
        })
        .await
    }

    #[tokio::test]
    async fn as_many_channels_as_lanes_are_enough() -> Result<()> {
        let options = options("4", &[("channel_max", "4")]).set("retry.attempts", "3");
        run_scenario("as many channels as lanes", options, survives_channel_errors).await
    }

    #[tokio::test]
    async fn one_channel_is_enough() -> Result<()> {
        let options = options("8", &[("channel_max", "1")]).set("retry.attempts", "3");
        run_scenario("one channel", options, survives_channel_errors).await
    }

    #[tokio::test]
    async fn minimum_frame_size_works_and_doctor_reports_it() -> Result<()> {
        let mut options = options("8", &[("frame_max", "4096")]);
        // RabbitMQ 4.1 raised the minimum to 8192, so use the system's broker whichever version is selected.
        let bin = Some(testenv::Versions::default().rabbitmq_bin()?);
        options.broker = options.broker.map(|broker| RabbitMqOptions { bin, ..broker });
        run_scenario("smallest frames", options, async |scenario| {
            scenario.start_under_load().await?;
            let done = scenario.program.output(&["doctor"]).await?;
            ensure!(
                done.stdout.contains("frame_max of the broker is below 8192"),
                "expected the finding: {}",
                done.stdout
            );
            scenario.verify().await.map(drop)
        })
        .await
    }
}
