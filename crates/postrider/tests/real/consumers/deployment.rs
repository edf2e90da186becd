//! Runs the commands of `docs/deployment.md` as they are printed.

mod extended {
    use std::path::Path;

    use anyhow::{Context as _, Result, ensure};
    use testenv::consumer::{Consumer, Queue};
    use testenv::postgres::Stop;
    use testenv::relay::Program;
    use testenv::{Postgres, PostgresOptions, RabbitMq, RabbitMqOptions, Sql, eventually};
    use tokio::process::Command;

    use crate::support::{BINARY, LIMIT, RelayProcess, assert_no_secrets, command, expect};

    const MANUAL: &str = include_str!("../../../../../docs/deployment.md");
    const RUNBOOK: &str = include_str!("../../../../../docs/runbook.md");
    const PASSWORD: &str = "relay-secret";
    const SERVICES: [&str; 3] = ["orders", "billing", "analytics"];

    /// The code blocks in one language that precede the checklist.
    fn blocks(language: &str) -> impl Iterator<Item = &'static str> {
        let steps = MANUAL.split("## Production checklist").next().unwrap_or_default();
        steps.split("```").filter_map(move |block| block.strip_prefix(language)?.strip_prefix('\n'))
    }

    struct Site {
        server: Postgres,
        broker: RabbitMq,
        folder: tempfile::TempDir,
    }

    impl Site {
        /// Provides what the page assumes.
        async fn start() -> Result<Self> {
            let (server, broker) = tokio::try_join!(
                Postgres::start(PostgresOptions { fsync: false, wal_level: "replica", ..Default::default() }),
                RabbitMq::start(RabbitMqOptions {
                    plugins: vec!["rabbitmq_management"],
                    ..Default::default()
                }),
            )?;
            let sql = server.connect("postgres").await?;
            sql.batch_execute(&format!("create role admin login superuser password '{PASSWORD}'")).await?;
            for name in SERVICES {
                server.create_database(name).await?;
                sql.batch_execute(&format!("create role {name}_app login password '{PASSWORD}'")).await?;
            }
            broker.ctl().add_user("admin", PASSWORD).await?;
            broker.ctl().run(&["set_user_tags", "admin", "administrator"]).await?;
            let site = Self { server, broker, folder: tempfile::tempdir()? };
            for (name, text) in SERVICES.into_iter().zip(blocks("toml")) {
                let folder = site.folder.path().join(name);
                std::fs::create_dir(&folder)?;
                std::fs::write(folder.join("postrider.toml"), site.localized(text)?)?;
                for file in ["postgres-password", "rabbitmq-password"] {
                    std::fs::write(folder.join(file), format!("{PASSWORD}\n"))?;
                }
            }
            Ok(site)
        }

        fn localized(&self, text: &str) -> Result<String> {
            let management = self.broker.management_url().context("find the management API")?;
            let management_port = management.trim_end_matches('/').rsplit(':').next().unwrap_or_default();
            Ok(text
                .replace("db.example", &format!("127.0.0.1:{}", self.server.port()))
                .replace("mq.example:15672", &format!("127.0.0.1:{management_port}"))
                .replace("mq.example", &format!("127.0.0.1:{}", self.broker.port()))
                .replace("/etc/postrider", &self.folder.path().to_string_lossy())
                .replace(":PASSWORD", &format!(":{PASSWORD}"))
                .replace("'PASSWORD'", PASSWORD))
        }

        fn program(&self, name: &str) -> Program {
            Program::new(BINARY).set("config", self.folder.path().join(name).join("postrider.toml"))
        }

        fn remove_consumers(&self, name: &str) -> Result<()> {
            let file = self.folder.path().join(name).join("postrider.toml");
            let text = std::fs::read_to_string(&file)?;
            Ok(std::fs::write(file, text.split("[[consumer]]").next().unwrap_or_default())?)
        }

        async fn connect(&self, name: &str) -> Result<Sql> {
            Sql::connect(&self.server.url(&format!("{name}_app"), PASSWORD, name)).await
        }

        /// Returns the output of both streams.
        async fn shell(&self, exports: &str, line: &str) -> Result<String> {
            let folders = [Path::new(BINARY).parent().context("find the binary")?, self.server.bin()];
            let system = std::env::var_os("PATH").unwrap_or_default();
            let path = folders.into_iter().map(Path::to_owned).chain(std::env::split_paths(&system));
            let output = Command::new("sh")
                .args(["-c", &self.localized(&format!("{exports}\n{line}"))?])
                .env("PATH", std::env::join_paths(path)?)
                .env("HOME", "/nonexistent")
                .output()
                .await?;
            let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
            assert_no_secrets(&printed);
            ensure!(output.status.success() && !printed.contains("WARN"), "run {line}: {printed}");
            Ok(printed)
        }

        /// Does the work of the package manager and of systemd itself. Returns the relays.
        async fn follow_manual(&mut self) -> Result<Vec<RelayProcess>> {
            let lines: Vec<_> = blocks("sh").flat_map(str::lines).collect();
            ensure!(lines.len() <= 15, "the set-up takes {} commands", lines.len());
            let (mut exports, mut relays) = ("", Vec::new());
            for line in lines {
                match &*line.split(' ').collect::<Vec<_>>() {
                    ["export", ..] => exports = line,
                    ["apt", "install", _] => {}
                    ["systemctl", "restart", "postgresql"] => self.server.restart(Stop::Fast).await?,
                    ["createuser", .., "--pwprompt", user] => {
                        let statement = format!("create role {user} login password '{PASSWORD}'");
                        self.server.connect("postgres").await?.batch_execute(&statement).await?;
                    }
                    ["rabbitmqctl", "add_user", user] => self.broker.ctl().add_user(user, PASSWORD).await?,
                    ["systemctl", "enable", "--now", units @ ..] => {
                        // This event is the history.
                        emit(&self.connect("orders").await?, "order", "placed").await?;
                        for unit in units {
                            relays.push(RelayProcess::start(
                                &self.program(unit.trim_start_matches("postrider@")),
                            )?);
                        }
                    }
                    ["postrider", .., "--operator", _] => {
                        // The first plan is made before the virtual host exists.
                        self.shell(exports, &format!("{line} --dry-run")).await?;
                        self.shell(exports, line).await?;
                    }
                    _ => drop(self.shell(exports, line).await?),
                }
            }
            Ok(relays)
        }

        /// Runs the runbook's first commands, and returns the last one's output. An operator cannot read the relay's passwords.
        async fn follow_runbook(&self, relay: &RelayProcess) -> Result<String> {
            let block = RUNBOOK.split("```").find_map(|block| block.strip_prefix("sh\n"));
            let (mut exports, commands): (Vec<_>, Vec<_>) =
                block.context("find the commands")?.lines().partition(|line| line.starts_with("export "));
            let address = format!("export POSTRIDER_HTTP_LISTEN={}", relay.http_address().await?);
            exports.push(&address);
            let files = ["postgres-password", "rabbitmq-password"]
                .map(|file| self.folder.path().join("orders").join(file));
            files.iter().try_for_each(|file| std::fs::rename(file, file.with_extension("hidden")))?;
            let mut printed = String::new();
            for line in commands {
                printed = self.shell(&exports.join("\n"), line).await?;
                ensure!(!printed.contains("cannot be"), "run {line}: {printed}");
            }
            files.iter().try_for_each(|file| std::fs::rename(file.with_extension("hidden"), file))?;
            Ok(printed)
        }

        /// Sends `analytics` its only event again.
        async fn restore_analytics(&self, operator: &Program, event: &str) -> Result<()> {
            let restore = "consumers start analytics --restored";
            expect(operator, restore, 0).await?;
            // The start cannot hold back the events that somebody else's binding selects.
            let queue = Queue::existing(&self.broker.url("admin", PASSWORD, "shop"), "analytics");
            queue.bind("postrider", "*.placed").await?;
            let management = self.localized("http://admin:PASSWORD@mq.example:15672")?;
            let informed = operator.clone().set("rabbitmq.management_url", management);
            let (_, refusal) = expect(&informed, restore, 1).await?;
            ensure!(refusal.contains("\"*.placed\"") && refusal.contains("--out-of-order"), "{refusal}");
            expect(&informed, &format!("{restore} --out-of-order"), 0).await?;
            queue.unbind("postrider", "*.placed").await?;
            expect(&informed, restore, 0).await?;
            assert_eq!(self.consume("analytics", "analytics").await?, event);
            Ok(())
        }

        /// Receives one message and records it in the inbox, with the logins of the consumer's own program.
        async fn consume(&self, service: &str, consumer: &str) -> Result<String> {
            let queue = Queue::existing(&self.broker.url(service, PASSWORD, "shop"), consumer);
            let subscription = Consumer::start(&queue).await?;
            eventually("a message", LIMIT, async || Ok((subscription.count() > 0).then_some(()))).await?;
            let id = subscription.stop().await?[0].message_id().to_owned();
            self.connect(service)
                .await?
                .execute("select postrider.inbox_claim($1, $2)", &[&consumer, &id])
                .await?;
            Ok(id)
        }
    }

    async fn emit(sql: &Sql, aggregate_type: &str, event_type: &str) -> Result<String> {
        let statement = "select postrider.emit($1::text, '1'::text, $2::text, '{}')::text";
        Ok(sql.query_one(statement, &[&aggregate_type, &event_type]).await?.get(0))
    }

    #[tokio::test]
    async fn three_services_reach_production_as_printed() -> Result<()> {
        let mut site = Site::start().await?;
        let relays = Box::pin(site.follow_manual()).await?;
        let placed = site.consume("billing", "billing").await?;
        assert_eq!(site.consume("analytics", "analytics").await?, placed);
        let billing = site.connect("billing").await?;
        emit(&billing, "invoice", "issued").await?;
        let paid = emit(&billing, "invoice", "paid").await?;
        assert_eq!(site.consume("analytics", "revenue").await?, paid);

        let operator = |name| {
            let program = site.program(name).set("postgres.url", site.server.url("ops", PASSWORD, name));
            program.set("rabbitmq.url", site.broker.url("ops", PASSWORD, "shop"))
        };
        for name in ["orders", "billing"] {
            let (report, _) = expect(&site.program(name), "doctor", 0).await?;
            ensure!(
                !report.contains("PR-038") && !report.contains("PR-141") && !report.contains("PR-160"),
                "{report}"
            );
            let (_, notices) = expect(&operator(name), "verify --until now", 0).await?;
            ensure!(!notices.contains("length of the queue is unknown"), "{notices}");
            expect(&operator(name), "prune --older-than 7d --dry-run", 0).await?;
            expect(&operator(name), "prune --older-than 7d --yes", 0).await?;
        }

        // The runbook's commands work with the operator's login.
        let orders = operator("orders");
        expect(&orders, &format!("replay --queue billing --id {placed}"), 0).await?;
        assert_eq!(site.consume("billing", "billing").await?, placed);
        expect(&orders, "parked list --queue billing.parked", 0).await?;
        Box::pin(site.restore_analytics(&orders, &placed)).await?;
        billing
            .batch_execute("select postrider.inbox_defer('billing', 'stuck', '', '{}', '1 day', 'poison')")
            .await?;
        ensure!(site.follow_runbook(&relays[0]).await?.contains("stuck"));
        expect(&orders, "inbox retry --consumer billing --id stuck", 0).await?;
        expect(&orders, "inbox prune --consumer billing --older-than 30d --yes", 0).await?;
        expect(&orders, "erase --aggregate order/1 --yes", 0).await?;

        let admin = site.broker.url("admin", PASSWORD, "shop");
        let management = site.localized("http://admin:PASSWORD@mq.example:15672")?;
        let doctor = site.program("orders").set("rabbitmq.management_url", management);
        let repeated = doctor.clone().env("PGPASSWORD", PASSWORD);
        let (plan, _) =
            expect(&repeated, "consumers apply --admin admin --operator ops --dry-run", 0).await?;
        ensure!(!plan.contains("grant") && !plan.contains("rabbitmqctl"), "{plan}");
        let queue = Queue::existing(&admin, "billing");
        queue.bind("postrider", "bank.*").await?;
        ensure!(expect(&doctor, "doctor", 0).await?.0.contains("is also bound with \"bank.*\""));
        // AMQP could remove the binding only with its argument.
        let unbind = r#"[rabbit_binding:remove(B, fun(_, _) -> ok end, <<"admin">>)
            || B <- rabbit_binding:list(<<"shop">>), element(3, B) =:= <<"order.#">>]."#;
        site.broker.ctl().eval(&unbind.replace('\n', " ")).await?;
        let (plan, _) = expect(&repeated, "consumers apply --admin admin --dry-run", 0).await?;
        ensure!(plan.contains("billing: would bind the pattern \"order.#\""), "{plan}");
        ensure!(expect(&doctor, "doctor", 1).await?.0.contains("is not bound to the exchange"));

        // Since 4.3, a user without any permission on a queue cannot see it, and `doctor` must not call it sound.
        site.broker.ctl().add_user("blind", PASSWORD).await?;
        site.broker.ctl().set_permissions("shop", "blind", ["^postrider$", "^postrider$", "^$"]).await?;
        let blind = site.program("orders").set("rabbitmq.url", site.broker.url("blind", PASSWORD, "shop"));
        let report = command(&blind, "doctor").await?.stdout;
        let version = site.broker.ctl().eval("rabbit_misc:version().").await?;
        let series: Vec<u32> =
            version.trim_matches('"').split('.').map_while(|part| part.parse().ok()).collect();
        ensure!(report.contains("has a queue that cannot be checked") == (series >= vec![4, 3]), "{report}");

        // One service can do nothing in the database of another.
        let intruder = Sql::connect(&site.server.url("billing_app", PASSWORD, "orders")).await?;
        ensure!(emit(&intruder, "order", "forged").await.is_err());
        for mut relay in relays {
            assert_eq!(relay.count_lines("could not prune") + relay.count_lines("are kept because"), 0);
            relay.expect_drain().await?;
        }
        site.remove_consumers("billing")?;
        expect(&operator("billing"), "consumers forget revenue", 0).await.map(drop)
    }
}
