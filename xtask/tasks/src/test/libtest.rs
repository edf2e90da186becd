//! Runs test processes and records the results that Rust's test harness (libtest) prints.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::Value;
use testenv::install::{FIRST_TIER, versions};
use testenv::servers::economy;
use testenv::{Source, Versions, pair};

use super::plain;
use super::plan::{Group, Job};
use super::report::Report;

/// Concurrent tests per process. A process can keep private servers until it exits, so it must leave one permit
/// for the others.
const THREADS: usize = pair::TURNS - 1;
/// More concurrent client tests could exceed the connection limit of their server.
const MOST_THREADS: usize = 4;
/// The module of the client tests that mostly wait.
const WAITING: &str = "conformance::all::";
/// A test process that prints nothing for this long is considered hung and is killed.
const SILENCE_LIMIT: Duration = Duration::from_mins(15);

/// Runs the tests of `job`. If the process crashes or hangs, every test without a result counts as failed.
pub(super) fn run_job(job: &Job<'_>, shared_pair: Option<&Path>, report: &Report) {
    if job.binary.target != "clients" {
        return run_process(job, THREADS, shared_pair, report);
    }
    // The client tests run in one process at a time, so only more threads let them use more cores. Those that mostly
    // wait get one more thread than the others, which run compilers or measure a speed.
    let (waiting, others): (Vec<&str>, Vec<&str>) =
        job.tests.iter().partition(|test| test.starts_with(WAITING));
    for (tests, threads) in [(waiting, pair::turns()), (others, pair::turns() - 1)] {
        if !tests.is_empty() {
            run_process(&Job { tests, ..*job }, threads.min(MOST_THREADS), shared_pair, report);
        }
    }
}

fn run_process(job: &Job<'_>, threads: usize, shared_pair: Option<&Path>, report: &Report) {
    let mut command = job.binary.command();
    // Only the JSON format includes a failed test's output before the process ends. The variable unlocks that format
    // in the test binary at run time and has no effect on how the code was compiled.
    command.env("RUSTC_BOOTSTRAP", "1").args(["-Zunstable-options", "--format=json", "--report-time"]);
    command.arg(format!("--test-threads={threads}")).arg("--exact").args(&job.tests);
    command.envs(shared_pair.map(|path| (pair::SHARED, path)));
    let path = Versions::selected().ok().and_then(|versions| versions.search_path());
    command.envs(path.map(|path| ("PATH", path)));
    command.env(economy::VARIABLE, std::env::var_os(economy::VARIABLE).unwrap_or_else(|| "1".into()));
    let source = if job.group == Group::Polling { Source::Polling } else { Source::Wal };
    command.env(Source::VARIABLE, source.to_string());
    if matches!(job.group, Group::Plain | Group::FirstTier) {
        // Some tests read libpq's files in the home directory. The other tiers need it for their package managers.
        hide_home(&mut command);
    }
    if job.group == Group::CurrentServers {
        command.env(versions::VARIABLE, "current").env_remove(pair::SHARED);
    } else if job.group == Group::NextBroker {
        command
            .env(versions::VARIABLE, format!("rabbitmq={}", versions::NEXT_RABBITMQ))
            .env_remove(pair::SHARED);
    } else if job.group == Group::FirstTier && Versions::selected().ok() == Some(Versions::default()) {
        command.env(FIRST_TIER, "1");
    }
    if job.group != Group::Plain {
        return run_json(command, job, report);
    }
    match plain::Environment::create() {
        Ok(environment) => {
            environment.apply(&mut command);
            run_json(command, job, report);
        }
        Err(error) => report.fail(&job.label("(process)"), &format!("failed to {error:#}")),
    }
}

/// Cargo keeps its directory. Only rustup exports `CARGO_HOME`, and without it Cargo looks in the home directory.
fn hide_home(command: &mut Command) {
    if std::env::var_os("CARGO_HOME").is_none()
        && let Some(home) = std::env::home_dir()
    {
        command.env("CARGO_HOME", home.join(".cargo"));
    }
    command.env("HOME", "/nonexistent");
}

fn run_json(command: Command, job: &Job<'_>, report: &Report) {
    let mut pending: BTreeSet<&str> = job.tests.iter().copied().collect();
    if let Err(error) = record_events(command, job, &mut pending, report) {
        if pending.is_empty() {
            pending.insert("(process)");
        }
        for test in pending {
            report.fail(&job.label(test), &format!("{error:#}"));
        }
    }
}

fn record_events(
    command: Command,
    job: &Job<'_>,
    pending: &mut BTreeSet<&str>,
    report: &Report,
) -> Result<()> {
    let (mut child, lines) = spawn(command)?;
    let mut any_failed = false;
    // Stop at the last result. A process that a test left behind could keep the pipe open.
    while !pending.is_empty() {
        let line = match lines.recv_timeout(SILENCE_LIMIT) {
            Ok(line) => line,
            Err(RecvTimeoutError::Disconnected) => bail!("the test process ended early ({})", child.wait()?),
            Err(RecvTimeoutError::Timeout) => {
                child.kill()?;
                child.wait()?;
                bail!("the test process was killed after {SILENCE_LIMIT:?} without output");
            }
        };
        // Child processes of a test can write to the same pipe, even at the start of an event's line.
        let event =
            line.match_indices('{').find_map(|(at, _)| serde_json::from_str::<Value>(&line[at..]).ok());
        let Some(event) = event.filter(|event| event["event"].is_string()) else {
            println!("{line}");
            continue;
        };
        let text = |key: &str| event[key].as_str().unwrap_or_default();
        if !matches!(text("event"), "ok" | "failed" | "ignored") || !pending.remove(text("name")) {
            continue;
        }
        let label = job.label(text("name"));
        match text("event") {
            "ok" => report.pass(&label, event["exec_time"].as_f64().unwrap_or_default()),
            "ignored" => report.fail(&label, "ignored tests are not allowed"),
            _ => {
                any_failed = true;
                report.fail(&label, &[text("stdout"), text("message")].concat());
            }
        }
    }
    let status = child.wait()?;
    ensure!(status.success() || any_failed, "the test process ended with {status}");
    Ok(())
}

/// Runs a `cargo test` command, echoing its output and adding its summary lines to the report.
pub(super) fn run_cargo_test(command: Command, report: &Report) -> Result<()> {
    let (mut child, lines) = spawn(command)?;
    let (mut passed, mut failed) = (0, 0);
    for line in lines {
        println!("{line}");
        passed += summary_count(&line, "passed");
        failed += summary_count(&line, "failed") + summary_count(&line, "ignored");
    }
    report.add_counts(passed, failed);
    let status = child.wait()?;
    if failed == 0 && (passed == 0 || !status.success()) {
        report.fail("cargo test", &format!("Cargo ran {passed} tests and ended with {status}"));
    }
    Ok(())
}

/// Reads one count from a line like `test result: ok. 5 passed; 0 failed; …`. Other lines give 0.
fn summary_count(line: &str, outcome: &str) -> usize {
    let mut parts = line.strip_prefix("test result: ").unwrap_or_default().split([';', '.']);
    parts.find_map(|part| part.strip_suffix(outcome)?.trim().parse().ok()).unwrap_or(0)
}

/// Starts `command` and returns a channel with the lines of its stdout.
fn spawn(mut command: Command) -> Result<(Child, Receiver<String>)> {
    let mut child = command.stdout(Stdio::piped()).spawn().context("start the tests")?;
    let stdout = BufReader::new(child.stdout.take().context("read the test output")?);
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        let mut lines = stdout.split(b'\n').map_while(Result::ok);
        lines.try_for_each(|line| sender.send(String::from_utf8_lossy(&line).into_owned()))
    });
    Ok((child, receiver))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test::binaries::TestBinary;

    /// The summary for a process that should run tests `a` and `b`, prints `events` and exits with `code`.
    fn summary(events: &[(&str, &str)], code: u8) -> String {
        let event = |(name, event): &(&str, &str)| format!(r#"noise{{"name":"{name}","event":"{event}"}}"#);
        let mut command = Command::new("sh");
        command
            .args(["-c", &format!(r#"printf '%s\n' "$@"; exit {code}"#), "sh"])
            .args(events.iter().map(event));
        let binary = TestBinary::default();
        let job = Job { binary: &binary, group: Group::FirstTier, faults: false, tests: vec!["a", "b"] };
        let report = Report::new();
        run_json(command, &job, &report);
        report.summary()
    }

    #[test]
    fn each_result_is_counted_once() {
        assert_eq!(summary(&[("a", "started"), ("a", "ok"), ("b", "ok")], 0), "2 passed, 0 failed");
        assert_eq!(summary(&[("a", "failed"), ("b", "ok")], 101), "1 passed, 1 failed");
    }

    #[test]
    fn ignored_tests_and_crashes_are_failures() {
        assert_eq!(summary(&[("a", "ok"), ("b", "ignored")], 0), "1 passed, 1 failed");
        assert_eq!(summary(&[("a", "started")], 0), "0 passed, 2 failed");
        assert_eq!(summary(&[("a", "ok"), ("b", "ok")], 1), "2 passed, 1 failed");
    }

    #[test]
    fn only_cargo_summary_lines_are_counted() {
        let line = "test result: FAILED. 2 passed; 1 failed; 3 ignored; 0 measured; finished in 1.52s";
        assert_eq!(["passed", "failed", "ignored"].map(|outcome| summary_count(line, outcome)), [2, 1, 3]);
        assert_eq!(summary_count("a test printed; 9 passed", "passed"), 0);
    }
}
