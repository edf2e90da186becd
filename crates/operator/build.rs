//! Sets `VERSION_WITH_COMMIT`, the text of `postrider --version`.
//!
//! The commit comes from `BUILD_COMMIT`, or from Git in a release build. Development builds do not ask Git,
//! because every commit would then rebuild the binary.

use std::env;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-env-changed=BUILD_COMMIT");
    let given = env::var("BUILD_COMMIT").ok().filter(|commit| !commit.is_empty());
    let is_release = env::var("PROFILE").is_ok_and(|profile| profile == "release");
    let commit = given.or_else(|| is_release.then(checked_out_commit).flatten());
    let suffix = commit.map_or_default(|commit| format!(" ({commit})"));
    println!("cargo::rustc-env=VERSION_WITH_COMMIT={}{suffix}", env!("CARGO_PKG_VERSION"));
}

fn checked_out_commit() -> Option<String> {
    // A copy of the sources may lie inside an unrelated repository.
    if git(&["rev-parse", "--show-prefix"])? != "crates/operator/" {
        return None;
    }
    for name in ["HEAD", "refs/heads"] {
        println!("cargo::rerun-if-changed={}", git(&["rev-parse", "--git-path", name])?);
    }
    git(&["rev-parse", "--short", "HEAD"])
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
