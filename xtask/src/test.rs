//! `cargo xtask test`: builds the tests once, runs the selected tiers, and prints `N passed, N failed`.

mod binaries;
mod checks;
mod libtest;
mod plan;
mod polling;
mod report;
mod weekly;

use std::collections::VecDeque;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Mutex;

use anyhow::{Result, ensure};
use testenv::compose::Compose;
use testenv::install::Servers;
use testenv::process::{Account, WorkDir};
use testenv::{Source, Versions, pair};
use tokio::runtime::Handle;

use crate::{install, workspace};
use binaries::Targets;
use checks::Check;
use plan::{Job, Selection};
use report::Report;

#[derive(clap::Args, Default)]
#[expect(clippy::struct_excessive_bools, reason = "each field is a command-line flag")]
pub(crate) struct Arguments {
    /// Run only the tests and checks whose name, as shown by --list, contains one of these strings
    #[arg(value_name = "FILTER")]
    filters: Vec<String>,
    /// Run the second tier instead: lints, docs, other languages, the browser, clusters, versions and upgrades
    #[arg(long)]
    extended: bool,
    /// Run the long variants instead, which CI leaves to the weekly workflow
    #[arg(long)]
    weekly: bool,
    /// Run both tiers and the long variants
    #[arg(long)]
    all: bool,
    /// Excludes the long variants from `all`. Only `cargo xtask ci` sets this field.
    #[arg(skip)]
    without_weekly: bool,
    /// With `polling`, run only the tests that both sources share, and run them with polling
    #[arg(long, default_value_t)]
    source: Source,
    /// Print the names of the selected tests without running them
    #[arg(long)]
    list: bool,
    /// Install missing packages without asking
    #[arg(long)]
    yes: bool,
    /// Run `cargo test` with these arguments, ignoring tiers
    #[arg(last = true, conflicts_with_all = ["filters", "extended", "weekly", "all", "list", "source"])]
    cargo: Vec<OsString>,
}

impl Arguments {
    pub(crate) fn ci() -> Self {
        Self { all: true, without_weekly: true, yes: true, ..Self::default() }
    }

    pub(crate) fn cargo_test(yes: bool, arguments: &[&str]) -> Self {
        Self { yes, cargo: arguments.iter().map(Into::into).collect(), ..Self::default() }
    }
}

pub(crate) async fn run(root: &Path, arguments: Arguments) -> Result<ExitCode> {
    let report = Report::new();
    let selection = Selection {
        first_tier: arguments.all || !(arguments.extended || arguments.weekly),
        second_tier: arguments.all || arguments.extended,
        weekly: (arguments.all || arguments.weekly) && !arguments.without_weekly,
        repeat_versioned: Versions::selected()? == Versions::default(),
        source: arguments.source,
        filters: arguments.filters,
    };
    let checks = Check::ALL.into_iter().filter(|check| {
        selection.second_tier && selection.source == Source::Wal && selection.matches(check.name())
    });
    let checks: Vec<_> = checks.collect();
    let targets = if selection.needs_all_tools() { Targets::All } else { Targets::FirstTier };
    if arguments.list {
        for job in plan::jobs(&binaries::build(root, targets)?, &selection) {
            job.tests.iter().for_each(|test| println!("{}", job.label(test)));
        }
        for check in checks {
            println!("{}", check.name());
        }
        return Ok(ExitCode::SUCCESS);
    }

    let servers = if selection.needs_all_tools() || !arguments.cargo.is_empty() {
        install::servers_and_languages(arguments.yes)?
    } else {
        install::servers(arguments.yes)?
    };
    let containers = (servers == Servers::Compose).then(Containers::start).transpose()?;
    let shared_pair = containers.as_ref().map(|containers| containers.addresses.as_path());
    if !arguments.cargo.is_empty() {
        let mut cargo = workspace::cargo();
        cargo.args(["test", "--no-fail-fast"]).args(&arguments.cargo).current_dir(root);
        cargo.envs(shared_pair.map(|path| (pair::SHARED, path)));
        libtest::run_cargo_test(cargo, &report)?;
        return Ok(report.finish());
    }
    if selection.needs_all_tools() && selection.filters.is_empty() {
        // Install these now, so that a missing micromamba is reported once and before the build.
        let current: Versions = "current".parse()?;
        current.postgres_bin()?;
        current.rabbitmq_bin()?;
    }

    let binaries = binaries::build(root, targets)?;
    if let Err(error) = polling::check_lists(&binaries) {
        report.fail("polling test lists", &error.to_string());
    }
    if targets == Targets::All
        && let Err(error) = weekly::check_list(&plan::all_labels(&binaries))
    {
        report.fail("weekly test list", &error.to_string());
    }
    let jobs = plan::jobs(&binaries, &selection);
    ensure!(
        !jobs.is_empty() || !checks.is_empty(),
        "find a test that matches {:?}: use --all to include all tests, or --list to see the names",
        selection.filters
    );
    let (exclusive, concurrent): (Vec<_>, Vec<_>) =
        checks.into_iter().partition(|check| check.is_exclusive());
    let runtime = Handle::current();
    run_jobs(jobs, shared_pair, &report, || runtime.block_on(checks::run(root, &concurrent, &report)));
    checks::run(root, &exclusive, &report).await;
    drop(containers);
    Ok(report.finish())
}

/// `cargo xtask check`: runs the quick checks, and the first-tier tests that need no server.
pub(crate) fn check(root: &Path) -> Result<ExitCode> {
    let report = Report::new();
    let selection = Selection {
        first_tier: true,
        second_tier: false,
        weekly: false,
        repeat_versioned: false,
        source: Source::Wal,
        filters: Vec::new(),
    };
    let binaries = binaries::build(root, Targets::Serverless)?;
    let (checks, runtime) = ([Check::Tidy, Check::Format, Check::Clippy], Handle::current());
    let run_checks = || runtime.block_on(checks::run(root, &checks, &report));
    run_jobs(plan::jobs(&binaries, &selection), None, &report, run_checks);
    Ok(report.finish())
}

/// Runs three test processes at a time, because integration tests spend much of their time waiting.
///
/// Two workers take the longest jobs, so that none of those is left to run alone at the end. The third runs the
/// checks and then the shortest jobs, so that lint and unit test failures appear early.
fn run_jobs(
    jobs: Vec<Job<'_>>,
    shared_pair: Option<&Path>,
    report: &Report,
    run_checks: impl FnOnce() + Send,
) {
    let queue = Mutex::new(VecDeque::from(jobs));
    let next = |longest: bool| {
        let mut queue = queue.lock().expect("the lock is not poisoned");
        if longest { queue.pop_front() } else { queue.pop_back() }
    };
    let work = |longest: bool| {
        while let Some(job) = next(longest) {
            libtest::run_job(&job, shared_pair, report);
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(|| work(true));
        scope.spawn(|| work(true));
        scope.spawn(|| {
            run_checks();
            work(false);
        });
    });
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
