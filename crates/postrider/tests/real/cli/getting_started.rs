//! Runs the commands of `docs/getting-started.md` as printed.
//!
//! A line that ends in `&` runs in the background. A line with a `# shows:` comment is repeated until it prints
//! that text, because the relay and the consumer work asynchronously.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use testenv::process::{Account, Port, WorkDir};
use testenv::{Scope, Worker, eventually};

use crate::support::{BINARY, LIMIT, Section};

const PAGE: &str = "getting-started.md";

struct Terminal {
    jobs: Vec<Worker>,
    scope: Scope,
    directory: WorkDir,
    http_port: Port,
}

impl Terminal {
    async fn open(test: &str) -> Result<Self> {
        let mut scope = Scope::shared(test).await?;
        scope.take_vhost().await?;
        let directory = WorkDir::create("tutorial", Account::current())?;
        Ok(Self { jobs: Vec::new(), scope, directory, http_port: Port::free()? })
    }

    /// Besides the two URLs, this sets only what concurrent tests cannot share: the slot name and the HTTP port.
    fn shell(&self, line: &str) -> Result<Command> {
        let bin = Path::new(BINARY).parent().context("find the binary's directory")?;
        let mut command = Command::new("sh");
        command
            .args(["-c", &format!("cd \"$0\" && exec {line}")])
            .arg(self.directory.folder())
            .env("PATH", format!("{}:{}", bin.display(), std::env::var("PATH")?))
            .env("POSTRIDER_POSTGRES_URL", self.scope.admin_url())
            .env("POSTRIDER_RABBITMQ_URL", self.scope.amqp_url())
            .env("POSTRIDER_POSTGRES_SLOT", self.scope.name())
            .env("POSTRIDER_HTTP_LISTEN", format!("127.0.0.1:{}", self.http_port.number()));
        Ok(command)
    }

    async fn output(&self, line: &str) -> Result<String> {
        let output = tokio::process::Command::from(self.shell(line)?).kill_on_drop(true).output().await?;
        let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        ensure!(output.status.success(), "{line}: {stdout}{stderr}");
        Ok(stdout.into_owned())
    }

    async fn run_section(&mut self, heading: &str) -> Result<()> {
        for line in Section::find(PAGE, heading)?.code_blocks("sh")?.concat().lines() {
            if let Some(line) = line.strip_suffix('&') {
                self.jobs.push(Worker::start(self.shell(line)?)?);
            } else if let Some((_, expected)) = line.split_once("# shows: ") {
                let mut last = String::new();
                let shown = eventually(line, LIMIT, async || {
                    last = self.output(line).await?;
                    Ok(last.contains(expected).then_some(()))
                });
                let logs = || self.jobs.iter().flat_map(Worker::log).collect::<Vec<_>>().join("\n");
                shown.await.with_context(|| format!("{last}\n{}", logs()))?;
            } else {
                self.output(line).await?;
            }
        }
        Ok(())
    }
}

mod versioned {
    use super::*;

    #[tokio::test]
    async fn first_event_is_published_and_a_quarantined_one_retried() -> Result<()> {
        let mut terminal = Terminal::open("tutorial").await?;
        for heading in ["Set up", "Publish an event", "Retry a quarantined event"] {
            terminal.run_section(heading).await?;
        }
        terminal.jobs.clear();
        let sql = terminal.scope.connect().await?;
        let active = "select from pg_replication_slots where database = current_database() and active";
        eventually("the slot to be released", LIMIT, async || {
            Ok(sql.query(active, &[]).await?.is_empty().then_some(()))
        })
        .await?;
        terminal.run_section("Clean up").await
    }
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn consumer_ignores_the_replayed_event() -> Result<()> {
        testenv::install::Tool::VENV.require()?;
        let mut terminal = Terminal::open("tutorial consumer").await?;
        let crates = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        std::os::unix::fs::symlink(crates, terminal.directory.folder().join("crates"))?;
        let section = Section::find(PAGE, "Consume idempotently")?;
        terminal.directory.write("consumer.py", section.code_block("python")?)?;
        for heading in ["Set up", "Publish an event", "Consume idempotently"] {
            terminal.run_section(heading).await?;
        }
        Ok(())
    }
}
