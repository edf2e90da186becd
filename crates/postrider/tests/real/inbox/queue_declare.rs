//! `postrider queue declare` on the command line. The RabbitMQ crate tests how the declared queues behave.

use anyhow::{Result, ensure};
use testenv::Scope;
use testenv::consumer::{Queue, QueueKind};
use testenv::relay::Program;

use crate::support::{BINARY, expect};

mod versioned {
    use super::*;

    #[tokio::test]
    async fn declaring_is_idempotent_and_explains_problems() -> Result<()> {
        let scope = Scope::shared("queue declare").await?;
        let name = scope.name();
        let program =
            Program::new(BINARY).set("rabbitmq.url", scope.amqp_url()).set("rabbitmq.exchange", name);
        for (flags, state) in
            [(" --dry-run", "would create"), ("", "created"), ("", "present"), (" --dry-run", "present")]
        {
            let (printed, _) =
                expect(&program, &format!("queue declare {name} --bind order.*{flags}"), 0).await?;
            ensure!(printed.lines().filter(|line| line.ends_with(state)).count() == 3, "{printed}");
        }
        let (printed, _) =
            expect(&program, &format!("queue declare {name} --bind a --bind b --json"), 0).await?;
        let objects: Vec<serde_json::Value> = serde_json::from_str(&printed)?;
        ensure!(objects[1]["name"] == format!("{name}.parked") && objects[4]["key"] == "b", "{printed}");

        let classic = scope.named("classic");
        Queue::declare(&scope.amqp_url(), &classic, QueueKind::Classic, &[]).await?;
        for (arguments, code, expected) in [
            (classic.clone(), 1, "already exists with different settings"),
            (classic.clone(), 1, "stop the relay first"),
            (format!("{classic} --dry-run"), 1, "inequivalent arg"),
            (format!("{name} --partitions 2"), 1, "already exists with no partitions"),
            (format!("{name}_new --partitions 2"), 1, "enable rabbitmq_consistent_hash_exchange"),
            (format!("{name}_new --partitions 2 --set message.own_headers=false"), 2, "--hash-header"),
            (format!("{name} --exchange {name}_missing --set rabbitmq.declare=false"), 1, "create it"),
            ("q".repeat(250), 2, "255 bytes"),
            ("amq.orders".to_owned(), 2, "reserves"),
        ] {
            let (_, error) = expect(&program, &format!("queue declare --bind # {arguments}"), code).await?;
            ensure!(error.contains(expected), "{arguments}: {error}");
        }
        let (_, error) = expect(&program, &format!("parked list --queue {classic}.parked"), 1).await?;
        ensure!(error.contains("404"), "a conflict must create nothing: {error}");
        Ok(())
    }

    #[tokio::test]
    async fn a_wildcard_that_the_exchange_takes_literally_is_refused() -> Result<()> {
        let scope = Scope::shared("queue patterns").await?;
        let name = scope.name();
        let program =
            Program::new(BINARY).set("rabbitmq.url", scope.amqp_url()).set("rabbitmq.exchange", name);
        let declare = format!("queue declare {name} --bind order.*");
        let (_, error) = expect(&program, &format!("queue declare {name} --bind # --bind order*"), 2).await?;
        ensure!(error.contains("only as whole words") && error.contains("'order.*'"), "{error}");
        let direct = "--set rabbitmq.exchange_type=direct";
        expect(&program, &format!("{declare} {direct}"), 2).await?;
        let (printed, _) =
            expect(&program, &format!("queue declare {name} --bind order.placed {direct}"), 0).await?;
        ensure!(
            printed.starts_with("direct exchange") && !printed.contains("present"),
            "a refusal must create nothing: {printed}"
        );
        // The exchange now differs from the configuration.
        for flags in ["--dry-run", "--set rabbitmq.declare=false"] {
            let (_, error) = expect(&program, &format!("{declare} {flags}"), 2).await?;
            ensure!(error.contains("has the type direct"), "{flags}: {error}");
        }
        let (_, warning) = expect(&program, &format!("{declare} --exchange {name}_topic"), 0).await?;
        ensure!(warning.is_empty(), "{warning}");

        scope.ctl().add_user(name, "secret").await?;
        scope.ctl().set_permissions("/", name, ["_own", ".*", ".*"]).await?;
        let restricted = program.set("rabbitmq.url", scope.amqp_url_for(name, "secret"));
        let (_, warning) =
            expect(&restricted, &format!("queue declare {name}_own --bind order.*"), 0).await?;
        ensure!(warning.contains("could not be checked"), "{warning}");
        Ok(())
    }
}
