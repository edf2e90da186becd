//! Runs jobs in parallel, with a number of test processes that follows the number of cores.

use std::path::Path;
use std::sync::{Mutex, Once};

use testenv::pair;

use super::libtest;
use super::plan::Job;
use super::report::Report;

/// The number of test processes that run at a time.
pub(super) fn count() -> usize {
    pair::turns()
}

/// Runs `jobs` in their order. One worker first runs the checks that may share the machine with tests. Exclusive jobs
/// run last, one at a time.
///
/// Fault tests write at a fixed rate, so they need more CPU time when they are slowed down. Only every third worker
/// starts with them, which spreads them over the run.
pub(super) fn run(
    jobs: Vec<Job<'_>>,
    shared_pair: Option<&Path>,
    report: &Report,
    run_checks: impl FnOnce() + Send,
) {
    let (exclusive, concurrent): (Vec<_>, Vec<_>) = jobs.into_iter().partition(Job::is_exclusive);
    let queue = Mutex::new(concurrent);
    let next = |prefer_faults: bool| {
        let mut queue = queue.lock().expect("the lock is not poisoned");
        let index = queue.iter().position(|job| job.faults == prefer_faults).unwrap_or(0);
        (index < queue.len()).then(|| queue.remove(index))
    };
    let first_idle = Once::new();
    let work = &|prefer_faults: bool| {
        while let Some(job) = next(prefer_faults) {
            libtest::run_job(&job, shared_pair, report);
        }
        first_idle.call_once(|| report.end_phase("tests, while all workers are busy"));
    };
    std::thread::scope(|scope| {
        scope.spawn(|| {
            run_checks();
            work(false);
        });
        for number in 1..count() {
            scope.spawn(move || work(number % 3 == 2));
        }
    });
    report.end_phase("tests, while some workers have finished");
    for job in &exclusive {
        libtest::run_job(job, shared_pair, report);
        report.end_phase("tests that run alone");
    }
}
