//! Runs the binary and checks that its output contains no passwords or payloads.

use std::ops::{Deref, DerefMut};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use testenv::relay::{Output, Program, Relay};

pub(crate) use testenv::LIMIT;

pub(crate) const BINARY: &str = env!("CARGO_BIN_EXE_postrider");

/// Appears in test payloads, so that a leak into a log can be detected.
pub(crate) const MARKER: &str = "p4yl04d";

/// The passwords that the tests use, and the payload marker.
pub(crate) const SECRETS: [&str; 5] =
    ["relay-secret", "superuser-secret", "wr0ng-secret", "br0ker-secret", MARKER];

/// The marker as `Debug` prints a byte slice.
const MARKER_BYTES: &str = "112, 52, 121, 108, 48, 52, 100";

/// A running relay. Dropping it checks its log for secrets.
pub(crate) struct RelayProcess(Relay);

impl RelayProcess {
    /// Starts the relay without waiting for readiness.
    pub(crate) fn start(program: &Program) -> Result<Self> {
        program.run().map(RelayProcess)
    }

    /// Waits for the relay to exit with `code`, and returns its log. The duration is printed and not
    /// asserted, because it depends on machine load.
    pub(crate) async fn expect_exit(&mut self, code: i32) -> Result<String> {
        let started = Instant::now();
        let exit = self.wait_exit(LIMIT).await?;
        let log = self.log_text();
        println!("ended with {exit} {:?} after the wait began", started.elapsed());
        ensure!(exit.code() == Some(code), "expected exit code {code}, not {exit}; the log:\n{log}");
        Ok(log)
    }

    /// Sends SIGTERM and expects exit code 0.
    pub(crate) async fn expect_drain(&mut self) -> Result<()> {
        let exit = self.terminate(LIMIT).await?;
        ensure!(exit.code() == Some(0), "drain: {exit}; the log:\n{}", self.log_text());
        Ok(())
    }

    /// Counts the log lines that contain `text`.
    pub(crate) fn count_lines(&self, text: &str) -> usize {
        self.log().iter().filter(|line| line.contains(text)).count()
    }

    /// Checks the quarantine counts in `/status`.
    pub(crate) async fn expect_quarantined(&self, events: u64, aggregates: u64) -> Result<()> {
        let found = &self.status().await?["quarantine"];
        let counts = (found["events"].as_u64(), found["aggregates"].as_u64());
        ensure!(counts == (Some(events), Some(aggregates)), "expected {events} and {aggregates} in {found}");
        Ok(())
    }

    /// Waits until the series of a metric that have these labels add up to `value`.
    pub(crate) async fn wait_metric(&self, name: &str, labels: &[(&str, &str)], value: f64) -> Result<()> {
        let mut last = None;
        let waited = testenv::eventually(format!("{name} {labels:?} to be {value}"), LIMIT, async || {
            let sum = self.metrics().await?.sum(name, labels)?;
            last = Some(sum);
            Ok(((sum - value).abs() < 1e-9).then_some(()))
        });
        waited.await.with_context(|| format!("it is {last:?}; the log:\n{}", self.log_text()))
    }
}

impl Deref for RelayProcess {
    type Target = Relay;

    fn deref(&self) -> &Relay {
        &self.0
    }
}

impl DerefMut for RelayProcess {
    fn deref_mut(&mut self) -> &mut Relay {
        &mut self.0
    }
}

impl Drop for RelayProcess {
    fn drop(&mut self) {
        // A second panic would abort the process and hide the test's own failure.
        if !std::thread::panicking() {
            self.log().iter().for_each(|line| assert_no_secrets(line));
        }
    }
}

/// Runs a command and checks its output for secrets. `args` is split at whitespace.
pub(crate) async fn command(program: &Program, args: &str) -> Result<Output> {
    let output = program.output(&args.split_whitespace().collect::<Vec<_>>()).await?;
    assert_no_secrets(&output.stdout);
    assert_no_secrets(&output.stderr);
    Ok(output)
}

/// Like [`command`], but also checks the exit code. Returns stdout and stderr.
pub(crate) async fn expect(program: &Program, args: &str, code: i32) -> Result<(String, String)> {
    let output = command(program, args).await?;
    ensure!(output.code == Some(code), "run postrider {args}: expect exit code {code}: {output}");
    Ok((output.stdout, output.stderr))
}

/// Panics if `text` contains a password or the payload marker.
pub(crate) fn assert_no_secrets(text: &str) {
    for secret in SECRETS.into_iter().chain([MARKER_BYTES]) {
        assert!(!text.contains(secret), "{secret:?} was printed: {text}");
    }
}

/// Sleeps, so that the caller can check afterwards that something did not happen.
pub(crate) async fn observe_for(duration: Duration) {
    tokio::time::sleep(duration).await;
}
