//! Builds the program that implements a command, and hands the command line over to it.

use std::os::unix::process::CommandExt as _;
use std::path::Path;

use anyhow::{Context as _, Error, Result, ensure};
use provision::{permission, versions};
use xtask::workspace;

/// A binary of this workspace and the way to build it.
pub(crate) struct Program {
    name: &'static str,
    /// The Cargo arguments that select packages. They decide which features the dependencies get.
    packages: &'static [&'static str],
    /// Whether the same build also produces the relay. One build keeps the cores busier than two in a row.
    with_relay: bool,
    release: bool,
}

/// The selection that the tests use. A narrower one would give dependencies other features, and build them again.
const WORKSPACE: &[&str] = &["--workspace", "--all-features"];

pub(crate) const TASKS: Program =
    Program { name: "xtask-tasks", packages: WORKSPACE, with_relay: false, release: false };
pub(crate) const TESTS: Program = Program { with_relay: true, ..TASKS };
pub(crate) const TIDY: Program = Program { name: "xtask-tidy", ..TASKS };
pub(crate) const DEMO: Program = Program {
    name: "xtask-demo",
    // Either of the excluded packages would turn on the model test in `testenv`.
    packages: &["--workspace", "--all-features", "--exclude=testenv", "--exclude=xtask-tasks"],
    with_relay: true,
    release: false,
};
pub(crate) const BENCHMARKS: Program = Program {
    packages: &["--package=postrider", "--package=xtask-tasks"],
    with_relay: true,
    release: true,
    ..TASKS
};

impl Program {
    /// Builds the program and replaces this process with it.
    pub(crate) fn run(&self, root: &Path) -> Result<()> {
        let release = self.release || !cfg!(debug_assertions);
        let mut cargo = workspace::cargo();
        cargo.arg("build").args(self.packages).args(["--bin", self.name]).current_dir(root);
        cargo.args(self.with_relay.then_some("--bin=postrider")).args(release.then_some("--release"));
        ensure!(cargo.status().context("start cargo")?.success(), "build {}", self.name);

        let own = std::env::current_exe().context("find the xtask binary")?;
        let target = own.ancestors().nth(2).context("find the target directory")?;
        let mut program =
            workspace::command(target.join(if release { "release" } else { "debug" }).join(self.name));
        program.args(std::env::args_os().skip(1));
        if permission::may_download() {
            program.env(permission::MAY_DOWNLOAD, "1");
        }
        for (name, _) in std::env::vars_os().filter(|(name, _)| is_users_setting(&name.to_string_lossy())) {
            program.env_remove(name);
        }
        Err(Error::new(program.exec()).context(format!("start {}", self.name)))
    }
}

/// Whether a variable would configure the relay, a client library or a program of PostgreSQL that a test starts.
fn is_users_setting(name: &str) -> bool {
    let prefixes = ["PG", "PSQL", "POSTRIDER_", "OTEL_", "CLICOLOR"];
    // This one sets the size of the fault tests.
    name != "POSTRIDER_FAULTS" && prefixes.iter().any(|prefix| name.starts_with(prefix))
}

/// Puts the value of `--servers` into the environment. Safe Rust can do that only by starting this program again.
pub(crate) fn select_servers(servers: &str) -> Result<()> {
    if std::env::var_os(versions::VARIABLE).is_some_and(|selected| selected == servers) {
        return Ok(());
    }
    let mut xtask = workspace::command(std::env::current_exe().context("find the xtask binary")?);
    xtask.args(std::env::args_os().skip(1)).env(versions::VARIABLE, servers);
    Err(Error::new(xtask.exec()).context("start xtask"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Each package that `cargo tree` lists, with its features.
    fn features(packages: &[&str], edges: &str) -> BTreeSet<String> {
        let mut cargo = workspace::cargo();
        cargo
            .args(["tree", "--locked", "--prefix=none", "--format={p} {f}", "--edges", edges])
            .args(packages);
        let output = cargo.output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).lines().map(|line| line.replace(" (*)", "")).collect()
    }

    #[test]
    fn the_tests_reuse_the_dependencies_that_the_demo_has_built() {
        let (demo, tests) =
            (features(DEMO.packages, "normal,build"), features(WORKSPACE, "normal,build,dev"));
        let rebuilt: Vec<_> = demo.difference(&tests).filter_map(|line| line.split(' ').next()).collect();
        assert_eq!(
            rebuilt,
            ["testenv"],
            "add the features that only the tests turn on to xtask/demo/Cargo.toml"
        );
    }
}
