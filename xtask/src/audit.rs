//! `cargo xtask audit`: checks dependencies against `.cargo/deny.toml` and the `RustSec` advisory database.
//!
//! If the database is unreachable, the command reports that advisories were not checked.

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
    if DATABASE_ERRORS.iter().any(|words| printed.contains(words)) {
        println!(
            "advisories NOT CHECKED: https://github.com/RustSec/advisory-db cannot be reached from here"
        );
        return Ok(());
    }
    print!("{printed}");
    ensure!(status.success(), "pass the advisory check");
    Ok(())
}

fn deny(root: &Path, checks: &[&str]) -> Result<(ExitStatus, String)> {
    let mut command = Command::new("cargo-deny");
    command.args(["--color", "never", "check", "--hide-inclusion-graph"]).args(checks).current_dir(root);
    let done = command.output().context("start cargo-deny")?;
    let printed = [done.stdout, done.stderr].concat();
    Ok((done.status, String::from_utf8_lossy(&printed).into_owned()))
}
