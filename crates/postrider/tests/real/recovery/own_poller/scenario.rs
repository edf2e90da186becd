//! Runs `docs/existing-tables.md` as printed, while the application writes.

use std::cell::Cell;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use testenv::consumer::Consumer;
use testenv::oracle::{Truth, judge};
use testenv::process::{Account, WorkDir};
use testenv::{Scope, Source, Sql};

use super::pollers::{Kind, Poller, write_events};
use crate::support::{LIMIT, RelayProcess, Section, TestEnv, expect};

const PAGE: &str = "existing-tables.md";

/// A person who follows the page.
struct Reader {
    env: TestEnv,
    directory: WorkDir,
    file: Option<PathBuf>,
    kind: Kind,
    /// A session of the role that owns the table.
    owner: Sql,
    relay: Option<RelayProcess>,
}

impl Reader {
    /// Runs the section's commands and statements in their order, with the test's source and the name of its relay.
    async fn follow(&mut self, heading: &str) -> Result<String> {
        let polls = Source::selected() == Source::Polling;
        let (section, mut printed) = (Section::find(PAGE, heading)?, String::new());
        for (language, block) in section.all_code_blocks() {
            // That section has one block for each source.
            if heading == "Remove the relay" && polls != (language == "sql") {
                continue;
            }
            let name = self.env.name();
            let mut block = block.replace("'postrider'", &format!("'{name}'"));
            block = block.replace(" postrider --yes", &format!(" {name} --yes"));
            if polls {
                block = block.replace("--source wal", "--source polling");
            }
            if language == "sql" {
                // This gives the role its password.
                self.env.grant().await?;
                let block = self.env.scope.roles().adapt(&block);
                self.owner.batch_execute(&block).await?;
                continue;
            }
            for line in block.lines() {
                printed += &Box::pin(self.run(line)).await.with_context(|| format!("run {line}"))?;
            }
        }
        Ok(printed)
    }

    async fn run(&mut self, line: &str) -> Result<String> {
        if line == "export POSTRIDER_CONFIG=postrider.toml" {
            let file = self.file.as_ref().context("find the file")?;
            self.env.admin = self.env.admin.clone().env("POSTRIDER_CONFIG", file);
            self.env.program = self.env.program.clone().env("POSTRIDER_CONFIG", file);
            return Ok(String::new());
        }
        let (line, program) = match line.strip_suffix("# as postrider_relay") {
            Some(line) => (line.trim(), &self.env.program),
            None => (line, &self.env.admin),
        };
        let arguments = line.strip_prefix("postrider ").context("recognize the command")?;
        if arguments == "run" {
            self.relay = Some(self.env.start_relay().await?);
            return Ok(String::new());
        }
        if let Some((arguments, name)) = arguments.split_once(" > ") {
            let mut config = expect(program, arguments, 0).await?.0;
            for key in ["published_at", "published_value", "unpublished_values", "published_also"] {
                config = config.replace(&format!("# {key} ="), &format!("{key} ="));
            }
            ensure!(!config.contains("delete_published"), "{config}");
            if self.kind == Kind::Deleting {
                config = config.replace("[outbox]", "[outbox]\ndelete_published = true");
            }
            self.file = Some(self.directory.write(name, &config)?);
            return Ok(config);
        }
        let program = match &self.relay {
            Some(relay) => program.clone().set("http.listen", relay.http_address().await?),
            None => program.clone(),
        };
        let (stdout, stderr) = expect(&program, arguments, 0).await?;
        Ok(stdout + &stderr)
    }
}

/// Creates a role with the privileges that the page names, and makes it run the commands.
async fn create_owner(env: &mut TestEnv) -> Result<Sql> {
    let role = env.scope.named("owner");
    env.execute(&format!("create role {role} login password 'relay-secret'")).await?;
    for (_, block) in Section::find(PAGE, "Privileges")?.all_code_blocks() {
        env.execute(
            &block.replace("database shop", &format!("database {}", env.name())).replace("shop_owner", &role),
        )
        .await?;
    }
    if env.postgres_version().await? < 16 {
        env.execute("create role RELAY_ROLE login replication").await?;
    }
    let url = env.scope.postgres_url(&role, "relay-secret");
    env.admin = env.admin.clone().set("postgres.url", &url);
    Sql::connect(&url).await
}

/// Waits until `events` more have arrived.
async fn wait_for_more(consumer: &Consumer, events: usize) -> Result<()> {
    consumer.wait_distinct(consumer.distinct() + events, LIMIT).await
}

async fn rehearse_take_over_check_and_go_back(kind: Kind) -> Result<()> {
    let mut env = TestEnv::uninitialized(Scope::shared("replace a poller").await?).await?;
    let owner = create_owner(&mut env).await?;
    owner.batch_execute(&kind.tables()).await?;
    let (scope, consumer) = (env.scope.clone(), Consumer::start(&env.queue).await?);
    let directory = WorkDir::create("poller", Account::current())?;
    let mut reader = Reader { env, directory, file: None, kind, owner, relay: None };
    let procedure = async {
        let (mut poller, is_rehearsed) = (Poller::start(kind, &scope).await?, Cell::new(false));
        let rehearsal = async {
            wait_for_more(&consumer, 20).await?;
            reader.follow("Configure").await?;
            reader.follow("Rehearse").await?;
            wait_for_more(&consumer, 20).await?;
            is_rehearsed.set(true);
            Ok(())
        };
        tokio::try_join!(poller.poll_until(|| is_rehearsed.get()), Box::pin(rehearsal))?;
        let unrecorded = poller.die_in_a_batch().await?;

        let printed = reader.follow("Take over").await?;
        ensure!(!printed.contains("WARN") && !printed.contains("interrupted"), "{printed}");
        wait_for_more(&consumer, 20).await?;
        reader.follow("Check").await?;

        let mut relay = reader.relay.take().context("find the relay")?;
        relay.expect_drain().await?;
        ensure!(!relay.log_text().contains("marked"), "{}", relay.log_text());
        let mut poller = Poller::start(kind, &scope).await?;
        poller.poll().await?;
        reader.follow("Remove the relay").await?;
        anyhow::Ok((poller, unrecorded))
    };
    let (mut poller, unrecorded) = tokio::select! {
        result = Box::pin(procedure) => result?,
        result = write_events(scope.connect().await?) => return result,
    };
    // The writer's last commit may be on its way, so the events are listed before the poller finishes them.
    let truth = Truth::of_outbox(&reader.env.sql, "shop.written").await?;
    while poller.poll().await? > 0 {}
    let deliveries = consumer.finish(&truth, LIMIT).await?;
    let verdict = judge(&Truth::of_outbox(&reader.env.sql, "shop.written").await?, &deliveries, &[]);
    let lost: Vec<_> = verdict.lost.iter().filter(|lost| truth.event(&lost.message_id).is_some()).collect();
    ensure!(lost.is_empty() && verdict.ghosts.is_empty() && verdict.out_of_order.is_empty(), "{verdict}");
    assert_eq!(verdict.duplicates, unrecorded, "only the half of a batch is repeated");
    if kind == Kind::Status {
        let without_time = "select count(*)::text from shop.events where status = 'sent' and sent_at is null";
        assert_eq!(reader.env.text(without_time).await?, "0");
    }
    let left = "select (select count(*) from postrider.relay) || ' ' || count(*) from pg_replication_slots
        where database = current_database()";
    assert_eq!(reader.env.text(left).await?, "0 0");
    Ok(())
}

#[tokio::test]
async fn a_poller_that_sets_a_timestamp_is_replaced_and_restored() -> Result<()> {
    Box::pin(rehearse_take_over_check_and_go_back(Kind::Timestamp)).await
}

#[tokio::test]
async fn a_poller_that_sets_a_status_is_replaced_and_restored() -> Result<()> {
    Box::pin(rehearse_take_over_check_and_go_back(Kind::Status)).await
}

#[tokio::test]
async fn a_poller_that_deletes_is_replaced_and_restored() -> Result<()> {
    Box::pin(rehearse_take_over_check_and_go_back(Kind::Deleting)).await
}
