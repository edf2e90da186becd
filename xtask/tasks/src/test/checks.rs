//! The parts of the second tier that are not test binaries: lints, documentation and smoke tests.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::Result;
use testenv::{install, process};
use xtask::workspace;

use super::report::Report;
use super::{demo, libtest};
use crate::scenarios::{interop, shop};
use crate::{bench, book, semver};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Check {
    Tidy,
    Format,
    Workflows,
    Book,
    Interop,
    Demo,
    Shop,
    Clippy,
    Rustdoc,
    Semver,
    Doctests,
    Bench,
}

impl Check {
    /// All checks in the order in which they run, with the quick ones first.
    pub(super) const ALL: [Self; 12] = [
        Self::Tidy,
        Self::Format,
        Self::Workflows,
        Self::Book,
        Self::Interop,
        Self::Demo,
        Self::Shop,
        Self::Clippy,
        Self::Rustdoc,
        Self::Semver,
        Self::Doctests,
        Self::Bench,
    ];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Tidy => "check/tidy",
            Self::Format => "check/rustfmt",
            Self::Workflows => "check/actionlint",
            Self::Book => "check/book",
            Self::Interop => "check/interop",
            Self::Demo => "check/demo",
            Self::Shop => "check/shop",
            Self::Clippy => "check/clippy",
            Self::Rustdoc => "check/rustdoc",
            Self::Semver => "check/semver",
            Self::Doctests => "check/doctests",
            Self::Bench => "check/bench",
        }
    }

    /// Whether the check runs alone, before the tests. The benchmark needs an idle machine. A compiler keeps all cores busy,
    /// and RabbitMQ then takes so long to start that a test can time out. The demo's user does not see which ports the tests
    /// have reserved.
    pub(super) fn is_exclusive(self) -> bool {
        matches!(
            self,
            Self::Demo | Self::Clippy | Self::Rustdoc | Self::Semver | Self::Doctests | Self::Bench
        )
    }

    async fn run(self, root: &Path, report: &Report) -> Result<()> {
        let cargo = |arguments: &str| {
            let mut cargo = workspace::cargo();
            cargo.arg("--quiet").args(arguments.split(' ')).current_dir(root);
            cargo
        };
        match self {
            Self::Tidy => xtask_tidy::check(root),
            Self::Format => {
                process::run(workspace::cargo().args(["fmt", "--all", "--check"]).current_dir(root))
            }
            Self::Workflows => {
                let actionlint = install::conda("actionlint=1.7")?.join("bin/actionlint");
                process::run(Command::new(actionlint).current_dir(root))
            }
            Self::Book => book::build(root).map(drop),
            Self::Interop => interop::smoke(root).await,
            Self::Demo => demo::check(root),
            Self::Shop => shop::check(root, &workspace::relay_binary()?).await,
            Self::Clippy => process::run(&mut cargo(
                "clippy --quiet --workspace --all-features --all-targets --keep-going -- -D warnings",
            )),
            Self::Rustdoc => {
                let mut doc =
                    cargo("doc --workspace --all-features --no-deps --document-private-items --keep-going");
                process::run(doc.env("RUSTDOCFLAGS", "-D warnings"))
            }
            Self::Semver => semver::check(root),
            Self::Doctests => libtest::run_cargo_test(
                cargo("test --profile=dev --workspace --all-features --doc --no-fail-fast"),
                report,
            ),
            Self::Bench => bench::smoke().await,
        }
    }
}

/// Runs the checks one at a time, because Cargo locks the target directory.
///
/// A failed check counts as a failure. A successful one is not added to the number of passed tests.
pub(super) async fn run(root: &Path, checks: &[Check], report: &Report) {
    for check in checks {
        let started = Instant::now();
        match check.run(root, report).await {
            Ok(()) => println!("done {:>4} s  {}", started.elapsed().as_secs(), check.name()),
            Err(error) => report.fail(check.name(), &format!("failed to {error:#}")),
        }
    }
}
