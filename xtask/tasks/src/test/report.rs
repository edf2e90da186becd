//! Prints test results as they arrive and summarizes them at the end.

use std::process::ExitCode;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

/// The number of slowest tests that the summary lists.
const SLOWEST: usize = 10;
/// The summary repeats this many lines of each failure, because a CI system may show only the end of the log.
const FAILURE_LINES: usize = 20;

/// The results of a run, shared by all worker threads.
pub(super) struct Report {
    started: Instant,
    results: Mutex<Results>,
}

#[derive(Default)]
struct Results {
    passed: usize,
    failed: usize,
    seconds_by_test: Vec<(f64, String)>,
    /// The name and the start of the output of each failed test.
    failures: Vec<String>,
}

impl Report {
    pub(super) fn new() -> Self {
        Self { started: Instant::now(), results: Mutex::default() }
    }

    pub(super) fn pass(&self, name: &str, seconds: f64) {
        println!("ok {seconds:>6.1} s  {name}");
        let mut results = self.lock();
        results.passed += 1;
        results.seconds_by_test.push((seconds, name.to_owned()));
    }

    pub(super) fn fail(&self, name: &str, output: &str) {
        println!("FAILED       {name}\n    {}\n", output.trim().replace('\n', "\n    "));
        let mut results = self.lock();
        results.failed += 1;
        let start: Vec<&str> = output.trim().lines().take(FAILURE_LINES).collect();
        results.failures.push(format!("{name}\n        {}", start.join("\n        ")));
    }

    /// Adds results that Cargo has already printed.
    pub(super) fn add_counts(&self, passed: usize, failed: usize) {
        let mut results = self.lock();
        results.passed += passed;
        results.failed += failed;
    }

    pub(super) fn summary(&self) -> String {
        let results = self.lock();
        format!("{} passed, {} failed", results.passed, results.failed)
    }

    /// Prints the slowest tests, the failures and the summary line.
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
        if !results.failures.is_empty() {
            println!("\nFailures:\n    {}", results.failures.join("\n    "));
        }
        println!("\nFinished in {} s\n{summary}", self.started.elapsed().as_secs());
        if results.failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }

    fn lock(&self) -> MutexGuard<'_, Results> {
        self.results.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
