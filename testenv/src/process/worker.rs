//! Runs a client program as a child process and collects its output.

use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::install::temporary;
use crate::process::guard::Guard;
use crate::process::log::Log;
use crate::process::seed;
use crate::wait::{LIMIT, eventually};

/// A running program. It is killed on drop or when the test process exits.
#[derive(Debug)]
pub struct Worker {
    child: Child,
    guard: Guard,
    log: Log,
}

impl Worker {
    /// Starts `command` in an empty temporary directory.
    pub fn start(mut command: Command) -> Result<Self> {
        let folder = temporary::folder().join(format!("postrider-worker-{:016x}", seed::random()));
        std::fs::create_dir(&folder).with_context(|| format!("create {}", folder.display()))?;
        let mut guard = Guard::start(&folder)?;
        command.current_dir(&folder).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().with_context(|| format!("start {command:?}"))?;
        guard.watch("KILL", child.id().cast_signed())?;
        let log = Log::follow(&mut child)?;
        Ok(Self { child, guard, log })
    }

    /// The process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the first output line that contains `text`, waiting for it if necessary.
    pub async fn wait_log(&self, text: &str, limit: Duration) -> Result<String> {
        let found = self.log.wait(0, limit, |line| line.contains(text)).await;
        found.with_context(|| format!("wait to read {text:?}"))
    }

    /// The lines written to stdout and stderr so far.
    pub fn log(&self) -> Vec<String> {
        self.log.lines()
    }

    /// The exit status, if the process has ended.
    pub fn status(&mut self) -> Result<Option<ExitStatus>> {
        self.child.try_wait().context("check on the worker")
    }

    /// Sends SIGSTOP.
    pub fn freeze(&self) -> Result<()> {
        self.signal(Signal::SIGSTOP)
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub async fn terminate(&mut self) -> Result<ExitStatus> {
        if self.status()?.is_none() {
            self.signal(Signal::SIGTERM)?;
        }
        eventually("the worker to exit", LIMIT, async || self.status()).await
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        let pid = Pid::from_raw(self.child.id().cast_signed());
        kill(pid, signal).with_context(|| format!("send {signal} to the worker"))
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub async fn kill(mut self) -> Result<()> {
        self.end().context("kill the worker")?;
        self.log.end().await
    }

    fn end(&mut self) -> Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        self.guard.unwatch()
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        // An error means that the process has already exited.
        let _ = self.end();
    }
}
