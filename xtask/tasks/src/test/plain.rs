//! The tests that plain `cargo test` runs. They must pass on a machine that has only Rust.
//!
//! Every other test is behind the Cargo feature `all-tests`. The runner builds with that feature, so it cannot see the gate. It
//! reads a target's `required-features` and [`GATED_MODULES`] instead, and runs the remaining tests in an [`Environment`] without
//! servers or tools. A test that lacks its gate therefore fails in CI, without a second build of the workspace.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use testenv::install::{binaries, permission};
use testenv::pair;
use testenv::process::{Account, WorkDir};

const FEATURE: &str = "all-tests";

/// The modules that are behind the feature although their target is not: the start of their tests' labels, and their file.
const GATED_MODULES: [(&str, &str); 4] = [
    ("inbox/unit consumer::database::connect::tests::", "crates/inbox/src/consumer/database/connect.rs"),
    ("postrider/unit tests::alert_rules::extended::", "crates/postrider/src/tests/alert_rules.rs"),
    ("relay/simulation extended::", "crates/relay/tests/simulation/main.rs"),
    ("tasks/unit generate::dashboard::tests::extended::", "xtask/tasks/src/generate/dashboard/tests.rs"),
];

/// The programs that the tests may start, besides Rust's. Every Unix system has them.
const BASIC_PROGRAMS: [&str; 6] = ["kill", "ps", "rm", "sh", "sleep", "true"];

/// Whether plain `cargo test` builds a target, as Cargo's JSON output describes it.
pub(super) fn has_target(target: &Value) -> bool {
    let mut features = target["required-features"].as_array().into_iter().flatten();
    !features.any(|feature| feature == FEATURE)
}

/// Whether the test with this label is in a module behind the feature.
pub(super) fn is_in_gated_module(label: &str) -> bool {
    GATED_MODULES.iter().any(|(start, _)| label.starts_with(start))
}

/// Makes a test process see a machine that has only Rust.
pub(super) struct Environment {
    /// The only directory on PATH. It has links to the permitted programs.
    programs: WorkDir,
}

impl Environment {
    pub(super) fn create() -> Result<Self> {
        let programs = WorkDir::create("path", Account::current())?;
        let link = |program: &Path, name: &str| {
            symlink(program, programs.folder().join(name)).with_context(|| format!("link to {name}"))
        };
        for name in BASIC_PROGRAMS {
            if let Some(program) = binaries::path().map(|folder| folder.join(name)).find(|it| it.is_file()) {
                link(&program, name)?;
            }
        }
        link(&compiler()?, "rustc")?;
        Ok(Self { programs })
    }

    pub(super) fn apply(&self, command: &mut Command) {
        command.env("PATH", self.programs.folder()).env(permission::ONLY_RUST, "1").env_remove(pair::SHARED);
        // One test runs Cargo, which would not find a wrapper such as sccache.
        command.env("RUSTC_WRAPPER", "");
    }
}

/// The compiler itself. The `rustc` on PATH can be a version manager's script, which needs other programs.
fn compiler() -> Result<PathBuf> {
    let output = Command::new("rustc").arg("--print=sysroot").output().context("start rustc")?;
    ensure!(output.status.success(), "find Rust's directory: {}", String::from_utf8_lossy(&output.stderr));
    Ok(Path::new(String::from_utf8_lossy(&output.stdout).trim_end()).join("bin/rustc"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_target_is_left_out_only_if_it_requires_the_feature() {
        assert!(has_target(&json!({"name": "tls"})));
        assert!(has_target(&json!({"required-features": ["consumer"]})));
        assert!(!has_target(&json!({"required-features": ["consumer", FEATURE]})));
    }

    #[test]
    fn every_listed_module_has_the_gate() -> Result<()> {
        let root = xtask::workspace::root()?;
        for (start, file) in GATED_MODULES {
            let module = start.trim_end_matches(':').rsplit([':', ' ']).next().unwrap_or_default();
            let gate = format!("#[cfg(feature = \"{FEATURE}\")]\nmod {module} {{");
            assert!(std::fs::read_to_string(root.join(file))?.contains(&gate), "{file} lacks {gate}");
        }
        Ok(())
    }

    #[test]
    fn a_tool_is_not_found_in_the_environment() -> Result<()> {
        let environment = Environment::create()?;
        for (program, is_found) in [("rustc", true), ("sleep", true), ("ls", false)] {
            let mut command = Command::new("sh");
            environment.apply(command.args(["-c", "command -v \"$0\"", program]));
            assert_eq!(command.output()?.status.success(), is_found, "{program}");
        }
        Ok(())
    }
}

/// Cargo omits the other tests silently, so this one tells the user about them.
#[cfg(not(feature = "all-tests"))]
#[test]
#[ignore = "most tests need PostgreSQL, RabbitMQ or other tools and were not built; run them with `cargo xtask test --all`"]
fn run_cargo_xtask_test_for_the_tests_that_need_servers() {
    panic!("run `cargo xtask test --all`");
}
