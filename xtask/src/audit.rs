//! `cargo xtask audit`: checks dependencies against `.cargo/deny.toml` and the `RustSec` advisory database.
//!
//! If the database is unreachable, the command reports that advisories were not checked. That is a failure if `CI` is set.

use std::path::Path;
use std::process::{Command, ExitStatus};

use anyhow::{Context as _, Result, bail, ensure};

/// The errors that cargo-deny prints when the advisory database is unavailable.
const DATABASE_ERRORS: [&str; 2] = ["failed to fetch advisory database", "failed to load advisory database"];

pub(crate) fn run(root: &Path) -> Result<()> {
    let found = Command::new("cargo-deny").arg("--version").output();
    if !found.is_ok_and(|version| version.status.success()) {
        bail!("find cargo-deny: install it with `cargo install --locked cargo-deny`");
    }
    let (status, printed) = deny(root, &["bans", "licenses", "sources"])?;
    print!("{printed}");
    ensure!(status.success(), "satisfy .cargo/deny.toml");
    let (status, printed) = deny(root, &["advisories"])?;
    let is_ci = std::env::var_os("CI").is_some_and(|ci| !ci.is_empty());
    check_advisories(status.success(), &printed, is_ci)
}

fn check_advisories(has_passed: bool, printed: &str, is_ci: bool) -> Result<()> {
    if DATABASE_ERRORS.iter().any(|words| printed.contains(words)) {
        ensure!(!is_ci, "load the advisory database; repeat the job when it is available:\n{printed}");
        println!(
            "advisories NOT CHECKED: https://github.com/RustSec/advisory-db cannot be reached from here"
        );
        return Ok(());
    }
    print!("{printed}");
    ensure!(has_passed, "pass the advisory check");
    Ok(())
}

fn deny(root: &Path, checks: &[&str]) -> Result<(ExitStatus, String)> {
    let mut command = Command::new("cargo-deny");
    command.args(["--color", "never", "check", "--hide-inclusion-graph"]).args(checks).current_dir(root);
    let done = command.output().context("start cargo-deny")?;
    let printed = [done.stdout, done.stderr].concat();
    Ok((done.status, String::from_utf8_lossy(&printed).into_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unchecked_advisories_fail_only_in_ci() {
        for error in DATABASE_ERRORS {
            assert!(check_advisories(false, error, true).is_err());
            assert!(check_advisories(false, error, false).is_ok());
        }
        for is_ci in [false, true] {
            assert!(check_advisories(true, "advisories ok", is_ci).is_ok());
            assert!(check_advisories(false, "advisories FAILED", is_ci).is_err());
        }
    }
}
