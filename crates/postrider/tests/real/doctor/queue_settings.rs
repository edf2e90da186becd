//! `doctor` warns about exactly those queues from which the broker really drops a confirmed message.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value as Json, json};
use testenv::consumer::QueueKind::{Classic, Quorum};
use testenv::consumer::{Message, Queue, QueueKind, Value, publish};
use testenv::relay::Program;
use testenv::{LIMIT, RabbitMq, RabbitMqOptions, eventually};

use crate::support::BINARY;

/// A queue with a length limit of one: type, setting, its value as an argument and in a policy, and whether
/// messages are lost.
type Case = (QueueKind, &'static str, Option<&'static str>, Option<&'static str>, bool);

const CASES: [Case; 11] = [
    (Classic, "overflow", None, None, true),
    (Classic, "overflow", Some("reject-publish-dlx"), None, false),
    (Quorum, "overflow", None, Some("reject-publish-dlx"), true),
    (Classic, "overflow", Some("reject-publish"), Some("drop-head"), false),
    (Quorum, "overflow", Some("reject-publish"), Some("drop-head"), true),
    (Classic, "overflow", Some("drop-head"), Some("reject-publish"), true),
    (Quorum, "overflow", Some("drop-head"), Some("reject-publish"), false),
    (Classic, "dead-letter-exchange", Some("missing"), Some("dead"), true),
    (Quorum, "dead-letter-exchange", Some("missing"), Some("dead"), true),
    (Quorum, "dead-letter-exchange", Some("dead"), Some("missing"), false),
    (Classic, "dead-letter-exchange", None, Some("amq.fanout"), true),
];

/// Creates the policies, and routes the relay's exchange to `last` and to over 200 other exchanges before it.
async fn import_definitions(broker: &RabbitMq) -> Result<()> {
    let policies = CASES.iter().enumerate().filter_map(|(index, (_, key, _, policy, _))| {
        Some(json!({"vhost": "/", "name": format!("p{index}"), "pattern": format!("^q{index}$"),
                    "apply-to": "queues", "definition": {*key: (*policy)?}}))
    });
    let names: Vec<_> = (0..201).map(|index| format!("filler{index}")).chain(["last".to_owned()]).collect();
    let exchanges = names.iter().map(|name| {
        json!({"vhost": "/", "name": name, "type": "topic", "durable": true, "auto_delete": false,
               "arguments": {}})
    });
    let bindings = names.iter().map(|name| {
        json!({"vhost": "/", "source": "amq.topic", "destination": name, "destination_type": "exchange",
               "routing_key": "#", "arguments": {}})
    });
    let definitions = json!({
        "policies": policies.collect::<Json>(),
        "exchanges": exchanges.collect::<Json>(),
        "bindings": bindings.collect::<Json>(),
    });
    let file = broker.write("definitions.json", &definitions.to_string())?;
    // Unlike `rabbitmqctl import_definitions`, this returns only when the import is complete.
    let import =
        format!(r#"ok = rabbit_definitions:import_raw(element(2, file:read_file("{}")))."#, file.display());
    broker.ctl().eval(&import).await.map(drop)
}

/// Overfills a queue, and waits until the number of stored messages agrees with `loses`.
async fn check_broker(queue: &Queue, dead_letters: &Queue, loses: bool) -> Result<()> {
    let mut confirmed = 0;
    for _ in 0..4 {
        confirmed +=
            u32::from(publish(queue.url(), "", queue.name(), vec![Message::default()]).await.is_ok());
    }
    ensure!(confirmed > 0, "{} accepted nothing", queue.name());
    eventually(format!("{} to lose messages: {loses}", queue.name()), LIMIT, async || {
        let stored = queue.depth().await? + dead_letters.depth().await?;
        Ok(((stored < confirmed) == loses).then_some(()))
    })
    .await?;
    dead_letters.purge().await
}

mod extended {
    mod versioned {
        use super::super::*;

        #[tokio::test]
        async fn warnings_match_what_the_broker_drops() -> Result<()> {
            let broker = RabbitMq::start(RabbitMqOptions {
                plugins: vec!["rabbitmq_management"],
                ..Default::default()
            })
            .await?;
            import_definitions(&broker).await?;
            let url = broker.guest_url();
            let dead_letters = Queue::bound(&url, "dead", Classic, "dead").await?;
            let retention = [
                ("x-queue-type", Value::Text("stream".to_owned())),
                ("x-max-length-bytes", Value::Long(1 << 30)),
            ];
            Queue::declare(&url, "history", Classic, &retention).await?.bind("last", "#").await?;
            for (index, (kind, key, argument, _, loses)) in CASES.into_iter().enumerate() {
                let key = format!("x-{key}");
                let mut arguments = vec![("x-max-length", Value::Long(1))];
                arguments.extend(argument.map(|value| (key.as_str(), Value::Text(value.to_owned()))));
                let queue = Queue::declare(&url, &format!("q{index}"), kind, &arguments).await?;
                queue.bind("last", "#").await?;
                check_broker(&queue, &dead_letters, loses).await?;
            }

            let program = Program::new(BINARY)
                .set("rabbitmq.url", url)
                .set("rabbitmq.exchange", "amq.topic")
                .set("rabbitmq.declare", "false")
                .set("rabbitmq.management_url", broker.management_url().context("the plugin is enabled")?);
            let report = eventually("statistics for every queue", LIMIT, async || {
                let report = program.output(&["doctor", "--json"]).await?.stdout;
                Ok((!report.contains("PR-073") && !report.contains("PR-074")).then_some(report))
            })
            .await?;
            let findings: Vec<Json> = serde_json::from_str(&report)?;
            let drops: String = findings
                .iter()
                .filter(|finding| finding["number"] == "PR-076")
                .filter_map(|finding| finding["what"].as_str())
                .collect();
            for (index, case) in CASES.iter().enumerate() {
                ensure!(drops.contains(&format!("\"q{index}\"")) == case.4, "{case:?}: {report}");
            }
            ensure!(!report.contains("history"), "a stream's retention is not a problem: {report}");
            Ok(())
        }
    }
}
