//! Selects the features with which the workspace is tested and linted.

use std::process::Command;

/// The minor version of Rust that sqlx 0.9 needs.
const SQLX_0_9_RUST: u32 = 94;

/// Returns the argument for Cargo. It turns on every feature that the installed Rust can build.
pub(super) fn argument() -> &'static str {
    let output = Command::new("rustc").arg("--version").output();
    let minor =
        output.ok().and_then(|it| String::from_utf8_lossy(&it.stdout).split('.').nth(1)?.parse::<u32>().ok());
    if minor.is_some_and(|minor| minor < SQLX_0_9_RUST) {
        "--features=postrider-inbox/sqlx,postrider-inbox/metrics-0_25"
    } else {
        "--all-features"
    }
}
