//! `cargo xtask compat`: runs a release's own tests and examples of the consumer libraries against today's libraries.
//!
//! A comparison of signatures cannot find a change of behaviour, and today's tests cannot either if they were edited along
//! with the change. The release's test programs, `inbox/real` and `inbox/clients`, are therefore built in a [`workspace`] with
//! today's libraries and SQL files. They in turn run the release's tests in the other languages and the examples of its manual.
//!
//! That copy is in `target/compat`. `CONFORMANCE_LOOP` limits the scenarios that run all languages at once.

mod adjustments;
mod omissions;
mod workspace;

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use xtask::cli::CompatArgs;

use super::plan::{Group, Job};
use super::report::Report;
use super::{binaries, workers};
use crate::semver::RELEASE;

pub(crate) fn run(root: &Path, arguments: &CompatArgs) -> Result<ExitCode> {
    let report = Report::new();
    check(root, arguments, &report)?;
    Ok(if arguments.list { ExitCode::SUCCESS } else { report.finish() })
}

/// Adds the result of each test to `report`.
pub(super) fn check(root: &Path, arguments: &CompatArgs, report: &Report) -> Result<()> {
    let release = arguments.release.as_deref().unwrap_or(RELEASE);
    let target = xtask::workspace::target_folder(root)?;
    let folder = workspace::assemble(root, &target.join("compat"), release, arguments.libraries.as_deref())?;

    // The dependencies in the target directory are reused.
    let target = target.to_str().context("read the path of the target directory")?;
    let targets = ["--profile=dev", "--target-dir", target, "--test", "clients", "--test", workspace::REAL];
    let mut binaries = binaries::compile(&folder, &targets)?;
    report.end_phase("build the release's tests");
    for binary in &mut binaries {
        release.clone_into(&mut binary.package);
        binary.target = binary.target.replace(workspace::REAL, "real");
    }

    let is_selected = |label: &str| {
        let filters = &arguments.filters;
        filters.is_empty() || filters.iter().any(|filter| label.contains(filter))
    };
    let mut jobs = Vec::new();
    for binary in &binaries {
        let mut job = Job { binary, group: Group::SecondTier, faults: false, tests: Vec::new() };
        for test in &binary.tests {
            if is_selected(&job.label(test)) && !omissions::is_omitted(release, test) {
                job.tests.push(test);
            }
        }
        if !job.tests.is_empty() {
            jobs.push(job);
        }
    }
    ensure!(
        !jobs.is_empty(),
        "find a test that matches {:?}: use --list to see the names",
        arguments.filters
    );
    if arguments.list {
        for job in &jobs {
            job.tests.iter().for_each(|test| println!("{}", job.label(test)));
        }
    } else {
        workers::run(jobs, None, report, || {});
    }
    Ok(())
}
