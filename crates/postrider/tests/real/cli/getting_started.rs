//! Runs the commands of `docs/getting-started.md` as printed.
//!
//! A line that ends in `&` runs in the background. A line with a `# shows:` comment is repeated until it prints
//! that text, because the relay and the consumer work asynchronously.

mod compose;

use std::fmt::Display;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use testenv::process::{Account, Port, WorkDir};
use testenv::{Scope, Worker, eventually};

use crate::support::{BINARY, LIMIT, Section};

const PAGE: &str = "getting-started.md";

struct Terminal {
    jobs: Vec<Worker>,
    directory: WorkDir,
    /// The shell code that runs before each line, and so stands for the state of the reader's shell.
    profile: String,
    /// The start of the lines that this reader leaves out.
    skipped: Option<&'static str>,
    http_port: Port,
}

impl Terminal {
    /// Opens a terminal in a directory that has the folder `crates` of the checkout.
    fn new() -> Result<Self> {
        let directory = WorkDir::create("tutorial", Account::current())?;
        let crates = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        std::os::unix::fs::symlink(crates, directory.folder().join("crates"))?;
        Ok(Self {
            jobs: Vec::new(),
            directory,
            profile: String::new(),
            skipped: None,
            http_port: Port::free()?,
        })
    }

    /// Opens a terminal for the shared servers. Besides the two URLs, it sets only what concurrent tests cannot share:
    /// the slot name and the HTTP port.
    async fn open(test: &str) -> Result<(Self, Scope)> {
        let mut scope = Scope::shared(test).await?;
        scope.take_vhost().await?;
        let bin = Path::new(BINARY).parent().context("find the binary's directory")?;
        let mut terminal = Self::new()?;
        let variables = [
            ("PATH", format!("{}:{}", bin.display(), std::env::var("PATH")?)),
            ("POSTRIDER_POSTGRES_URL", scope.admin_url()),
            ("POSTRIDER_RABBITMQ_URL", scope.amqp_url()),
            ("POSTRIDER_POSTGRES_SLOT", scope.name().to_owned()),
            ("POSTRIDER_HTTP_LISTEN", format!("127.0.0.1:{}", terminal.http_port.number())),
        ];
        terminal.profile = format!("export {}", assignments(variables)?);
        Ok((terminal, scope))
    }

    fn shell(&self, line: &str) -> Command {
        let mut command = Command::new("sh");
        let script = format!("cd \"$0\" || exit\n{}\n{line}", self.profile);
        command.args(["-c", &script]).arg(self.directory.folder());
        command
    }

    fn save_consumer(&self) -> Result<()> {
        let section = Section::find(PAGE, "Consume idempotently")?;
        self.directory.write("consumer.py", section.code_block("python")?).map(drop)
    }

    async fn output(&self, line: &str) -> Result<String> {
        let output = tokio::process::Command::from(self.shell(line)).kill_on_drop(true).output().await?;
        let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        ensure!(output.status.success(), "{line}: {stdout}{stderr}");
        Ok(stdout.into_owned())
    }

    async fn run_section(&mut self, heading: &str) -> Result<()> {
        for line in Section::find(PAGE, heading)?.code_blocks("sh")?.concat().lines() {
            if self.skipped.is_some_and(|start| line.starts_with(start)) {
                continue;
            }
            if let Some(line) = line.strip_suffix('&') {
                self.jobs.push(Worker::start(self.shell(&format!("exec {line}")))?);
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

/// Formats variables as the words `NAME=VALUE` of a shell command.
fn assignments<N: Display>(variables: impl IntoIterator<Item = (N, String)>) -> Result<String> {
    let words =
        variables.into_iter().map(|(name, value)| Ok(format!("{name}={}", shlex::try_quote(&value)?)));
    Ok(words.collect::<Result<Vec<_>>>()?.join(" "))
}

mod versioned {
    use super::*;

    #[tokio::test]
    async fn first_event_is_published_and_a_quarantined_one_retried() -> Result<()> {
        let (mut terminal, scope) = Terminal::open("tutorial").await?;
        for heading in ["Set up", "Publish an event", "Retry a quarantined event"] {
            terminal.run_section(heading).await?;
        }
        terminal.jobs.clear();
        let sql = scope.connect().await?;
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
        testenv::install::Tool::PYTHON.require()?;
        let (mut terminal, _scope) = Terminal::open("tutorial consumer").await?;
        terminal.save_consumer()?;
        for heading in ["Set up", "Publish an event", "Consume idempotently"] {
            terminal.run_section(heading).await?;
        }
        Ok(())
    }
}
