//! What `queue declare` and `doctor` say about partitions, and the alert that watches their backlog.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use testenv::consumer::{Consumer, Message, Queue, publish};
use testenv::relay::Program;
use testenv::{LIMIT, Prometheus, RabbitMq, RabbitMqOptions, eventually};

use crate::support::{BINARY, expect};

const RULES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/dist/prometheus/postrider.rules.yml");
const SCRAPES: &str = include_str!("../../../dist/prometheus/prometheus.yml");

/// Returns the level of the finding about partitions, or `none`.
async fn level(program: &Program) -> Result<String> {
    let report = eventually("the management API to answer", LIMIT, async || {
        let report = program.output(&["doctor", "--json"]).await?.stdout;
        Ok((!report.contains("PR-073")).then_some(report))
    });
    let findings: Vec<Value> = serde_json::from_str(&report.await?)?;
    let finding = findings.iter().find(|finding| finding["number"] == "PR-115");
    Ok(finding.and_then(|finding| finding["level"].as_str()).unwrap_or("none").to_owned())
}

/// Starts Prometheus with the example's job for the broker, which is commented out.
async fn start_prometheus() -> Result<Prometheus> {
    let lines = SCRAPES.lines().skip_while(|line| !line.contains("job_name: postrider-queues"));
    let job: Vec<_> = lines.take_while(|line| !line.contains("static_configs")).collect();
    Prometheus::with_job(Path::new(RULES), &job.join("\n").replace("# ", "").replace("shop", "/"), &[""])
        .await
}

async fn wait_series(prometheus: &Prometheus, expression: &str) -> Result<Vec<Value>> {
    eventually(expression, 2 * LIMIT, async || {
        Ok(Some(prometheus.query(expression).await?).filter(|series| !series.is_empty()))
    })
    .await
}

mod extended {
    mod versioned {
        use super::super::*;

        #[tokio::test]
        async fn partitions_are_explained_checked_and_measured() -> Result<()> {
            let prometheus = start_prometheus().await?;
            let target = prometheus.target(0);
            let (host, port) = target.split_once(':').context("find the port")?;
            let broker = RabbitMq::start(RabbitMqOptions {
                plugins: vec![
                    "rabbitmq_management",
                    "rabbitmq_consistent_hash_exchange",
                    "rabbitmq_prometheus",
                ],
                settings: vec![
                    ("prometheus.tcp.ip".to_owned(), host.to_owned()),
                    ("prometheus.tcp.port".to_owned(), port.to_owned()),
                ],
                ..Default::default()
            })
            .await?;
            let program = Program::new(BINARY)
                .set("rabbitmq.url", broker.guest_url())
                .set("rabbitmq.management_url", broker.management_url().context("the plugin is enabled")?);
            let (_, advice) = expect(&program, "queue declare billing --bind # --partitions 2", 0).await?;
            ensure!(
                advice.contains("partitions=2") && advice.contains("Khepri or sequence numbers"),
                "{advice}"
            );

            // An interrupted run leaves the highest partitions, which record the number.
            Queue::existing(&broker.guest_url(), "billing.0").delete().await?;
            let (_, refusal) = expect(&program, "queue declare billing --bind # --partitions 1", 1).await?;
            ensure!(refusal.contains("more partitions"), "{refusal}");
            let (steps, _) = expect(&program, "queue declare billing --bind # --partitions 2", 0).await?;
            let (_, later) =
                steps.split_once("\"billing.1\": present").context("find the highest partition")?;
            ensure!(later.contains("\"billing.0\": created"), "{steps}");

            let _consumer = Consumer::start(&Queue::existing(&broker.guest_url(), "billing.0")).await?;
            for queue in ["billing.1.parked", "billing.0", "billing.1"] {
                publish(&broker.guest_url(), "", queue, vec![Message::default(); 3]).await?;
            }

            let uses_khepri = broker.ctl().eval("catch rabbit_khepri:is_enabled().").await? == "true";
            let expected = if uses_khepri { "none" } else { "warning" };
            assert_eq!(level(&program).await?, expected);
            assert_eq!(level(&program.clone().set("rabbitmq.exchange", "amq.topic")).await?, "none");

            // The check needs no administrator. RabbitMQ 4 shows the feature flags to every management user.
            broker.ctl().run(&["set_user_tags", "guest", "policymaker"]).await?;
            assert_eq!(level(&program).await?, expected);

            let acknowledged = "rabbitmq_detailed_channel_messages_acked_total{queue='billing.0'} == 3";
            let labels = &wait_series(&prometheus, acknowledged).await?[0]["metric"];
            ensure!(labels["vhost"] == "/", "{labels}");
            let alerts = wait_series(&prometheus, "ALERTS{alertname='PostriderQueueBehind'}").await?;
            ensure!(alerts.len() == 1 && alerts[0]["metric"]["queue"] == "billing.1", "{alerts:?}");
            Ok(())
        }
    }
}
