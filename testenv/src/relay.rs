//! Runs the relay as a child process and observes it through its log and HTTP endpoints.

pub(crate) mod http;
mod program;
mod usage;

use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use crate::eventually;
use crate::process::guard::Guard;
use crate::process::log::Log;

pub use http::{Metrics, Response};
pub use program::{Measured, Output, Program};
pub use usage::Usage;

const LOG_LIMIT: Duration = Duration::from_secs(30);

/// A running `postrider` process. It is killed on drop or when the test process exits.
#[derive(Debug)]
pub struct Relay {
    child: Child,
    guard: Guard,
    log: Log,
    folder: PathBuf,
}

impl Relay {
    /// The process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// A temporary directory that is removed together with the relay.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// The lines written to stdout and stderr so far.
    pub fn log(&self) -> Vec<String> {
        self.log.lines()
    }

    /// The log as a single string, for error messages.
    pub fn log_text(&self) -> String {
        self.log.lines().join("\n")
    }

    /// Returns the first log line that contains `text`, waiting for it if necessary.
    pub async fn wait_log(&self, text: &str, limit: Duration) -> Result<String> {
        self.wait_log_after(0, text, limit).await
    }

    /// Like [`Self::wait_log`], but skips the first `seen` lines.
    pub async fn wait_log_after(&self, seen: usize, text: &str, limit: Duration) -> Result<String> {
        self.log
            .wait(seen, limit, |line| line.contains(text))
            .await
            .with_context(|| format!("wait to read {text:?}"))
    }

    /// The HTTP listen address, taken from the log.
    pub async fn http_address(&self) -> Result<String> {
        self.log
            .wait(0, LOG_LIMIT, |line| http::address(line).is_some())
            .await
            .map(|line| http::address(&line).expect("the line was chosen for its address").to_owned())
    }

    /// Sends a GET request for `path`.
    pub async fn get(&self, path: &str) -> Result<Response> {
        let address = self.http_address().await?;
        http::get(&address, path).await.with_context(|| format!("fetch {path} from the relay"))
    }

    /// Fetches and parses `/metrics`.
    pub async fn metrics(&self) -> Result<Metrics> {
        let page = self.get("/metrics").await?;
        anyhow::ensure!(page.status == 200, "fetch /metrics: {page:?}");
        Metrics::read(&page.body)
    }

    /// The sum of all series of a metric. Fails if the metric does not exist.
    pub async fn metric(&self, name: &str) -> Result<f64> {
        self.metrics().await?.sum(name, &[])
    }

    /// Fetches and parses `/status`.
    pub async fn status(&self) -> Result<Value> {
        let page = self.get("/status").await?;
        serde_json::from_str(&page.body).with_context(|| format!("read /status: {page:?}"))
    }

    /// Waits until `/readyz` answers 200.
    pub async fn wait_ready(&mut self, limit: Duration) -> Result<()> {
        self.wait_readyz("ready", limit, |page| page.status == 200).await
    }

    /// Waits until `/readyz` answers 503 with this reason.
    pub async fn wait_reason(&mut self, reason: &str, limit: Duration) -> Result<()> {
        self.wait_readyz(reason, limit, |page| {
            let answer: Value = serde_json::from_str(&page.body).unwrap_or_default();
            page.status == 503 && answer["ready"] == false && answer["reason"] == reason
        })
        .await
    }

    async fn wait_readyz(
        &mut self,
        what: &str,
        limit: Duration,
        is_match: impl Fn(&Response) -> bool,
    ) -> Result<()> {
        let mut last = None;
        let what = format!("/readyz to say {what}");
        let waited = eventually(&what, limit, async || {
            if let Some(status) = self.child.try_wait()? {
                bail!("ask the relay: it has ended with {status}");
            }
            last = Some(self.get("/readyz").await);
            Ok(matches!(&last, Some(Ok(page)) if is_match(page)).then_some(()))
        });
        let waited = waited.await;
        if waited.is_ok() {
            return Ok(());
        }
        // Errors are printed without their backtraces, so that the relay's log stays near the start of the message.
        let body = |page: Result<Response>| page.map_or_else(|error| format!("{error:#}"), |page| page.body);
        let (last, status) = (last.map(body), body(self.get("/status").await));
        waited.with_context(|| {
            format!("the last answer was {last:?}, the status {status:?}; the log:\n{}", self.log_text())
        })
    }

    /// The CPU and memory usage of the process.
    pub fn usage(&self) -> Result<Usage> {
        Usage::of(self.pid())
    }

    /// Sends a signal to the process.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        kill(self.raw_pid(), signal).with_context(|| format!("send {signal} to the relay"))
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub async fn kill(&mut self) -> Result<()> {
        self.signal(Signal::SIGKILL)?;
        self.wait_exit(Duration::from_secs(60)).await.map(drop)
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub async fn terminate(&mut self, limit: Duration) -> Result<ExitStatus> {
        self.signal(Signal::SIGTERM)?;
        self.wait_exit(limit).await
    }

    /// Waits for the process to exit and reads the rest of its log.
    pub async fn wait_exit(&mut self, limit: Duration) -> Result<ExitStatus> {
        let child = &mut self.child;
        let exit = eventually("the relay to end", limit, async || Ok(child.try_wait()?)).await;
        let exit = exit.with_context(|| format!("its log:\n{}", self.log.lines().join("\n")))?;
        self.guard.unwatch()?;
        self.log.end().await?;
        Ok(exit)
    }

    /// Whether the process is still running.
    pub fn is_running(&mut self) -> Result<bool> {
        Ok(self.child.try_wait().context("check whether the relay is running")?.is_none())
    }

    fn raw_pid(&self) -> Pid {
        Pid::from_raw(self.child.id().cast_signed())
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        // Errors mean that the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = self.guard.unwatch();
    }
}
