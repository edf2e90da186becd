//! Controls the bare publisher process over its stdin and stdout.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use testenv::relay::Usage;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{self, ChildStdin, ChildStdout, Command};
use tokio::time::timeout;

use crate::bench::env::BenchEnv;

const LIMIT: Duration = Duration::from_secs(1800);

/// A running bare publisher.
pub(in crate::bench) struct Child {
    process: process::Child,
    stdin: ChildStdin,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Child {
    /// Starts the process and waits until it has loaded the outbox of `database` and connected.
    pub(in crate::bench) async fn start(env: &BenchEnv, database: &str, options: &[String]) -> Result<Self> {
        let mut command = Command::new(std::env::current_exe().context("find this program")?);
        command.arg("bench-publisher");
        command.arg("--postgres").arg(env.pair.postgres.admin_url(database));
        command.arg("--rabbitmq").arg(env.broker_url());
        command.args(options);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut process = command.spawn().context("start the bare publisher")?;
        let stdin = process.stdin.take().context("write to the bare publisher")?;
        let stdout = process.stdout.take().context("read from the bare publisher")?;
        let mut child = Self { process, stdin, lines: BufReader::new(stdout).lines() };
        let line = child.line().await?;
        ensure!(line == "ready", "prepare the bare publisher: it printed {line:?}");
        Ok(child)
    }

    /// Starts the publishing.
    pub(in crate::bench) async fn go(&mut self) -> Result<()> {
        self.stdin.write_all(b"go\n").await.context("send the start signal")
    }

    /// Waits until all messages are confirmed and returns the result line.
    pub(in crate::bench) async fn done(&mut self) -> Result<String> {
        self.line().await
    }

    /// The CPU and memory usage of the process.
    pub(in crate::bench) fn usage(&self) -> Result<Usage> {
        Usage::of(self.process.id().context("find the bare publisher: it has ended")?)
    }

    /// Closes stdin and waits for the process to exit.
    pub(in crate::bench) async fn end(mut self) -> Result<()> {
        drop(self.stdin);
        let exit = timeout(LIMIT, self.process.wait()).await.context("end the bare publisher in time")??;
        ensure!(exit.success(), "end the bare publisher: {exit}");
        Ok(())
    }

    async fn line(&mut self) -> Result<String> {
        let line =
            timeout(LIMIT, self.lines.next_line()).await.context("read from the bare publisher in time")?;
        line.context("read from the bare publisher")?.context("read from the bare publisher: it has ended")
    }
}
