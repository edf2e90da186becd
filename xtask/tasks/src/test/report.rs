//! Prints test results as they arrive and summarizes them at the end.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use testenv::lack;

use super::phases::Phases;

/// The number of slowest tests that the summary lists.
const SLOWEST: usize = 20;
/// The summary repeats this many lines of each failure, because a CI system may show only the end of the log.
const FAILURE_LINES: usize = 20;

/// The results of a run, shared by all worker threads.
pub(super) struct Report {
    started: Instant,
    /// Whether a test may go without running if the machine lacks something that it needs.
    is_lenient: bool,
    results: Mutex<Results>,
}

#[derive(Default)]
struct Results {
    passed: usize,
    failed: usize,
    phases: Phases,
    seconds_by_test: Vec<(f64, String)>,
    /// The name and the cause of each failed test.
    failures: Vec<String>,
    /// The number of tests that could not run, by what they lacked.
    not_run: BTreeMap<String, usize>,
}

impl Report {
    /// A report in which a test that cannot run is a failure.
    pub(super) fn new() -> Self {
        Self { started: Instant::now(), is_lenient: false, results: Mutex::default() }
    }

    /// A report that counts the tests that cannot run on this machine separately.
    pub(super) fn lenient() -> Self {
        Self { is_lenient: true, ..Self::new() }
    }

    pub(super) fn pass(&self, name: &str, seconds: f64) {
        println!("ok {seconds:>6.1} s  {name}");
        let mut results = self.lock();
        results.passed += 1;
        results.seconds_by_test.push((seconds, name.to_owned()));
    }

    pub(super) fn fail(&self, name: &str, output: &str) {
        if let Some(lacking) = lack::find(output).filter(|what| self.is_lenient || *what == lack::NAMESPACES)
        {
            println!("not run      {name}");
            *self.lock().not_run.entry(lacking.to_owned()).or_default() += 1;
            return;
        }
        println!("FAILED       {name}\n    {}\n", output.trim().replace('\n', "\n    "));
        let mut results = self.lock();
        results.failed += 1;
        results.failures.push(format!("{name}\n        {}", cause(output).join("\n        ")));
    }

    /// Adds results that Cargo has already printed.
    pub(super) fn add_counts(&self, passed: usize, failed: usize) {
        let mut results = self.lock();
        results.passed += passed;
        results.failed += failed;
    }

    /// Records the time since the end of the previous phase under this name.
    pub(super) fn end_phase(&self, name: &'static str) {
        self.lock().phases.end(name);
    }

    pub(super) fn summary(&self) -> String {
        let results = self.lock();
        let counts = format!("{} passed, {} failed", results.passed, results.failed);
        match results.not_run.values().sum::<usize>() {
            0 => counts,
            not_run => format!("{counts}, {not_run} not run"),
        }
    }

    /// Prints the slowest tests, the phases, the tests that could not run, the failures and the summary line.
    pub(super) fn finish(self) -> ExitCode {
        let summary = self.summary();
        let mut results = self.lock();
        if results.seconds_by_test.len() > SLOWEST {
            results.seconds_by_test.sort_by(|a, b| b.0.total_cmp(&a.0));
            println!("\nSlowest tests:");
            for (seconds, name) in &results.seconds_by_test[..SLOWEST] {
                println!("{seconds:>9.1} s  {name}");
            }
        }
        results.phases.print();
        if !results.not_run.is_empty() {
            println!("\nNot run, because this machine lacks:");
            for (lacking, count) in &results.not_run {
                println!("{count:>9}  {lacking}");
            }
        }
        if !results.failures.is_empty() {
            println!("\nFailures:\n    {}", results.failures.join("\n    "));
        }
        println!("\nFinished in {} s\n{summary}", self.started.elapsed().as_secs());
        let has_run = results.passed > 0 || results.not_run.is_empty();
        if results.failed == 0 && has_run { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }

    fn lock(&self) -> MutexGuard<'_, Results> {
        self.results.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The first lines of a failed test's error or panic, without the log before it and without the backtrace.
fn cause(output: &str) -> Vec<&str> {
    let lines = output.lines().take_while(|line| !line.eq_ignore_ascii_case("stack backtrace:"));
    let lines: Vec<_> = lines.filter(|line| !line.is_empty() && !line.starts_with("+ ")).collect();
    // The log of a child process can have such a line too, but the test's own error is printed last.
    let error = || lines.iter().rposition(|line| line.starts_with("Error: "));
    let start = lines.iter().position(|line| line.contains(" panicked at ")).or_else(error);
    lines[start.unwrap_or(0)..].iter().copied().take(FAILURE_LINES).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_has_only_the_cause_of_a_failure() {
        for (output, expected) in [
            (
                "+ initdb\nError: connect\n\nCaused by:\nStack backtrace:\n0: main",
                "Error: connect|Caused by:",
            ),
            ("Error: of a child\nits log\nError: timed out", "Error: timed out"),
            (
                "log\nthread 'a' panicked at a.rs\nwrong\nstack backtrace:",
                "thread 'a' panicked at a.rs|wrong",
            ),
            ("+ cargo clippy\nwarning: unused", "warning: unused"),
        ] {
            assert_eq!(cause(output).join("|"), expected);
        }
    }

    #[test]
    fn a_test_that_cannot_run_is_a_failure_unless_the_report_is_lenient() {
        for (report, summary, code) in [
            (Report::new(), "1 passed, 1 failed", ExitCode::FAILURE),
            (Report::lenient(), "1 passed, 0 failed, 1 not run", ExitCode::SUCCESS),
        ] {
            report.pass("a", 0.0);
            report.fail("b", &format!("Error: {:?}", lack::error("a server")));
            assert_eq!(report.summary(), summary);
            assert_eq!(report.finish(), code);
        }
    }

    #[test]
    fn a_lenient_report_keeps_other_failures() {
        let report = Report::lenient();
        report.fail("a", "Error: start a server");
        assert_eq!(report.summary(), "0 passed, 1 failed");
    }
}
