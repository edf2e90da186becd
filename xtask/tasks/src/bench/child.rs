//! Controls the process of the bare publisher or the poller over its stdin and stdout.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum as _;
use testenv::relay::Usage;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{self, ChildStdin, ChildStdout, Command};
use tokio::time::timeout;
use xtask::cli::PollerKind;

use super::env::BenchEnv;

const LIMIT: Duration = Duration::from_mins(30);

/// A running bare publisher or poller.
pub(super) struct Child {
    process: process::Child,
    stdin: ChildStdin,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Child {
    /// Starts the bare publisher and waits until it has loaded the outbox of `database` and connected.
    pub(super) async fn publisher(env: &BenchEnv, database: &str, options: &[String]) -> Result<Self> {
        Self::start(env, "bench-publisher", database, options).await
    }

    /// Starts a poller of `database` and waits until it has connected.
    pub(super) async fn poller(env: &BenchEnv, database: &str, kind: PollerKind) -> Result<Self> {
        let kind = kind.to_possible_value().context("name the poller")?;
        Self::start(env, "bench-poller", database, &[format!("--kind={}", kind.get_name())]).await
    }

    async fn start(env: &BenchEnv, task: &str, database: &str, options: &[String]) -> Result<Self> {
        let mut command = Command::new(std::env::current_exe().context("find this program")?);
        command.arg(task);
        command.arg("--postgres").arg(env.pair.postgres.admin_url(database));
        command.arg("--rabbitmq").arg(env.broker_url());
        command.args(options);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut process = command.spawn().context("start the child process")?;
        let stdin = process.stdin.take().context("write to the child process")?;
        let stdout = process.stdout.take().context("read from the child process")?;
        let mut child = Self { process, stdin, lines: BufReader::new(stdout).lines() };
        let line = child.line().await?;
        ensure!(line == "ready", "prepare the child process: it printed {line:?}");
        Ok(child)
    }

    /// Starts the publishing.
    pub(super) async fn go(&mut self) -> Result<()> {
        self.stdin.write_all(b"go\n").await.context("send the start signal")
    }

    /// Waits until all messages of the bare publisher are confirmed, and returns its result line.
    pub(super) async fn done(&mut self) -> Result<String> {
        self.line().await
    }

    /// The CPU and memory usage of the process.
    pub(super) fn usage(&self) -> Result<Usage> {
        Usage::of(self.process.id().context("find the child process: it has ended")?)
    }

    /// Closes stdin and waits for the process to exit.
    pub(super) async fn end(mut self) -> Result<()> {
        drop(self.stdin);
        let exit = timeout(LIMIT, self.process.wait()).await.context("end the child process in time")??;
        ensure!(exit.success(), "end the child process: {exit}");
        Ok(())
    }

    /// Ends the process with SIGKILL.
    pub(super) async fn kill(mut self) -> Result<()> {
        self.process.kill().await.context("kill the child process")
    }

    async fn line(&mut self) -> Result<String> {
        let line =
            timeout(LIMIT, self.lines.next_line()).await.context("read from the child process in time")?;
        line.context("read from the child process")?.context("read from the child process: it has ended")
    }
}
