//! Reads the libraries and the manual of the latest release from the Git history.

use std::cell::Cell;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use super::CRATE;

/// The latest release.
pub(crate) const COMMIT: &str = "c3791c52";
const VERSION: &str = "0.14.0";

thread_local! {
    static IS_SELECTED: Cell<bool> = const { Cell::new(false) };
}

/// Runs a test with the examples of the release's manual. All tasks of a test run on the test's thread.
pub(crate) fn with_released_manual<T>(test: impl FnOnce() -> T) -> T {
    IS_SELECTED.set(true);
    let result = test();
    IS_SELECTED.set(false);
    result
}

pub(super) fn is_selected() -> bool {
    IS_SELECTED.get()
}

/// A page of the release's manual. Its examples depend on today's libraries, as they do after a user's upgrade.
pub(super) fn page(name: &str) -> Result<String> {
    let raise_version = |line: &str| {
        let names_a_library = line.to_lowercase().contains("postrider");
        if names_a_library { line.replace(VERSION, env!("CARGO_PKG_VERSION")) } else { line.to_owned() }
    };
    Ok(file_at(COMMIT, &format!("docs/{name}"))?.split_inclusive('\n').map(raise_version).collect())
}

/// The text that a file of the checkout had in a commit.
pub(crate) fn file_at(commit: &str, path: &str) -> Result<String> {
    let mut git = Command::new("git");
    let output =
        git.args(["-C", CRATE, "show", &format!("{commit}:{path}")]).output().context("start git")?;
    ensure!(output.status.success(), "read {path} of {commit}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}
