//! `cargo xtask test`: builds the tests once, runs the selected tiers, and prints `N passed, N failed`.

mod binaries;
mod checks;
mod demo;
mod libtest;
mod permissions;
mod phases;
mod plain;
mod plan;
mod polling;
pub(crate) mod released_examples;
mod report;
mod weekly;
mod workers;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Result, ensure};
use testenv::compose::Compose;
use testenv::install::{self, Servers};
use testenv::process::{Account, WorkDir};
use testenv::{Source, Versions, pair};
use tokio::runtime::Handle;
use xtask::cli::TestArgs;
use xtask::workspace;

use binaries::Targets;
use checks::Check;
use plan::{Group, Selection};
use report::Report;

pub(crate) async fn run(root: &Path, arguments: TestArgs) -> Result<ExitCode> {
    let selection = Selection {
        first_tier: arguments.all || !(arguments.extended || arguments.weekly),
        second_tier: arguments.all || arguments.extended,
        weekly: (arguments.all || arguments.weekly) && !arguments.no_weekly,
        repeat_versioned: Versions::selected()? == Versions::default(),
        source: arguments.source.map(|name| name.parse()).transpose()?.unwrap_or_default(),
        filters: arguments.filters,
    };
    let checks = Check::ALL.into_iter().filter(|check| {
        selection.second_tier && selection.source == Source::Wal && selection.matches(check.name())
    });
    let checks: Vec<_> = checks.collect();
    let targets = if selection.needs_all_tools() { Targets::All } else { Targets::FirstTier };
    if arguments.list {
        for job in plan::jobs(&binaries::build(root, targets)?, &selection, workers::count()) {
            job.tests.iter().for_each(|test| println!("{}", job.label(test)));
        }
        for check in checks {
            println!("{}", check.name());
        }
        return Ok(ExitCode::SUCCESS);
    }

    let report = report(selection.needs_all_tools());
    let servers = install::available_servers()?;
    let containers = (servers == Servers::Compose).then(Containers::start).transpose()?;
    let shared_pair = containers.as_ref().map(|containers| containers.addresses.as_path());
    if !arguments.cargo.is_empty() {
        let mut cargo = workspace::cargo();
        cargo.args(["test", "--no-fail-fast"]).current_dir(root);
        if !selects_features(&arguments.cargo) {
            cargo.arg("--all-features");
        }
        cargo.args(&arguments.cargo);
        cargo.envs(shared_pair.map(|path| (pair::SHARED, path)));
        libtest::run_cargo_test(cargo, &report)?;
        report.end_phase("cargo test");
        return Ok(report.finish());
    }

    let binaries = binaries::build(root, targets)?;
    report.end_phase("build the tests");
    if let Err(error) = polling::check_lists(&binaries) {
        report.fail("polling test lists", &error.to_string());
    }
    if targets == Targets::All {
        let labels = plan::all_labels(&binaries);
        if let Err(error) = weekly::check_list(&labels).and_then(|()| permissions::check_list(&labels)) {
            report.fail("test lists", &error.to_string());
        }
    }
    let jobs = plan::jobs(&binaries, &selection, workers::count());
    ensure!(
        !jobs.is_empty() || !checks.is_empty(),
        "find a test that matches {:?}: use --all to include all tests, or --list to see the names",
        selection.filters
    );
    let (exclusive, concurrent): (Vec<_>, Vec<_>) =
        checks.into_iter().partition(|check| check.is_exclusive());
    for check in exclusive {
        checks::run(root, &[check], &report).await;
        report.end_phase(check.name());
    }
    let runtime = Handle::current();
    workers::run(jobs, shared_pair, &report, || runtime.block_on(checks::run(root, &concurrent, &report)));
    drop(containers);
    Ok(report.finish())
}

/// `cargo xtask check`: runs the quick checks, and the first-tier tests that need no server.
pub(crate) fn check(root: &Path) -> Result<ExitCode> {
    let report = report(false);
    let selection = Selection {
        first_tier: true,
        second_tier: false,
        weekly: false,
        repeat_versioned: false,
        source: Source::Wal,
        filters: Vec::new(),
    };
    let binaries = binaries::build(root, Targets::Plain)?;
    report.end_phase("build the tests");
    let (checks, runtime) = ([Check::Tidy, Check::Format, Check::Clippy], Handle::current());
    let run_checks = || runtime.block_on(checks::run(root, &checks, &report));
    let mut jobs = plan::jobs(&binaries, &selection, workers::count());
    jobs.retain(|job| job.group == Group::Plain);
    workers::run(jobs, None, &report, run_checks);
    Ok(report.finish())
}

/// Whether the user's arguments for Cargo already select features.
fn selects_features(arguments: &[OsString]) -> bool {
    let flags = ["--features", "-F", "--all-features", "--no-default-features"];
    arguments.iter().any(|argument| flags.iter().any(|flag| argument.to_string_lossy().starts_with(flag)))
}

/// In CI, a test that cannot run is a failure. `.ci/run` is recognized by its second tier, and workflows by a variable.
fn report(needs_all_tools: bool) -> Report {
    let is_ci = needs_all_tools || std::env::var_os("CI").is_some_and(|ci| !ci.is_empty());
    if is_ci { Report::new() } else { Report::lenient() }
}

/// The servers in Docker Compose, and a file with their addresses for the test processes.
struct Containers {
    addresses: PathBuf,
    _compose: Compose,
    _work_dir: WorkDir,
}

impl Containers {
    fn start() -> Result<Self> {
        let compose = Compose::up()?;
        let work_dir = WorkDir::create("compose", Account::current())?;
        let addresses = work_dir.folder().join("addresses.json");
        compose.addresses().write(&addresses)?;
        Ok(Self { addresses, _compose: compose, _work_dir: work_dir })
    }
}
