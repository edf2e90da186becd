//! Features and versions of RabbitMQ that are newer than the system's.

mod extended {
    mod versioned {
        use anyhow::{Context as _, Result, ensure};
        use testenv::consumer::QueueKind::Quorum;
        use testenv::consumer::{Message, Queue, Value, publish};
        use testenv::{LIMIT, RabbitMq, RabbitMqOptions, Scope, eventually};

        use super::super::super::fixture::{Doctor, fixes};
        use crate::support::{TestEnv, expect};

        /// Before 4.3 the broker ignores the arguments of delayed retry, and so must Postrider.
        #[tokio::test]
        async fn delayed_retry_and_an_untested_version_are_reported() -> Result<()> {
            let options = RabbitMqOptions { plugins: vec!["rabbitmq_management"], ..Default::default() };
            let broker = RabbitMq::start(options).await?;
            let addresses = testenv::Addresses {
                rabbitmq_port: broker.port(),
                ctl: broker.ctl().clone(),
                ..Scope::shared("new broker").await?.addresses().clone()
            };
            let base =
                testenv::TestEnv::new(Scope::create(addresses, "new broker").await?, crate::support::BINARY);
            let mut doctor = Doctor::new(TestEnv::connect(base.await?).await?);
            let without_api = doctor.env.admin.clone();
            doctor.with_management(&broker.management_url().context("the plugin is enabled")?);
            let url = doctor.env.scope.amqp_url();
            let arguments = [
                ("x-delayed-retry-type", Value::Text("all".to_owned())),
                ("x-delayed-retry-min", Value::Long(600_000)),
            ];
            Queue::declare(&url, "work", Quorum, &arguments).await?.bind(doctor.env.name(), "#").await?;
            publish(&url, "", "work", vec![Message::default()]).await?;
            let version = broker.ctl().eval("rabbit_misc:version().").await?;
            let series: Vec<u32> =
                version.trim_matches('"').split('.').map_while(|part| part.parse().ok()).collect();
            let delays = series >= vec![4, 3];

            // Reading a work queue returns its messages to it.
            let list = "parked list --queue work --json";
            let (_, notice) = expect(&without_api, list, 0).await?;
            ensure!(notice.contains("delayed messages are not included") == delays, "{notice}");
            if delays {
                eventually("the delayed message to be counted", LIMIT, async || {
                    let (listed, notice) = expect(&doctor.env.admin, list, 0).await?;
                    Ok((listed.trim() == "[]" && notice.contains("1 delayed messages")).then_some(()))
                })
                .await?;
                for fix in fixes(&doctor.find("PR-111").await?) {
                    doctor.step(&fix).await?;
                }
            }
            doctor.wait_resolved(&["PR-073", "PR-074", "PR-110", "PR-111"]).await?;

            broker
                .ctl()
                .eval(r#"application:set_env(rabbit, server_properties, [{version, "99.1.0"}])."#)
                .await?;
            let note = doctor.find("PR-110").await?;
            ensure!(note["level"] == "note" && note["what"].to_string().contains("RabbitMQ 99.1"), "{note}");
            Ok(())
        }
    }
}
