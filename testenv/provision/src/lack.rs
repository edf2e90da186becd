//! Lets a test say that it cannot run on this machine.
//!
//! Rust's test harness has no such result. The test therefore fails with an error that contains a marker, and the
//! test runner looks for the marker in its output.

use anyhow::{Error, Result, anyhow};

use crate::binaries;

const MARKER: &str = "this machine lacks ";

/// What a test of several hosts may lack. No installation provides it, so such a test counts as not run in every tier.
pub const NAMESPACES: &str = "the right to create network namespaces";

/// The error of a test that needs `what`, which must fit on one line.
pub fn error(what: &str) -> Error {
    anyhow!("{MARKER}{what}")
}

/// Returns an [`error`] unless the machine has `what`.
pub fn require(is_present: bool, what: &str) -> Result<()> {
    if is_present { Ok(()) } else { Err(error(what)) }
}

/// Returns an [`error`] unless PATH has the program `name`.
pub fn require_program(name: &str) -> Result<()> {
    require(binaries::on_path(name), &format!("the program {name}"))
}

/// Returns an [`error`] on other systems than Linux, which provides `what`.
pub fn require_linux(what: &str) -> Result<()> {
    require(cfg!(target_os = "linux"), &format!("Linux's {what}"))
}

/// What a test lacked, if its `output` contains an [`error`].
pub fn find(output: &str) -> Option<&str> {
    output.split_once(MARKER)?.1.lines().next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reason_is_found_in_the_output_of_a_failed_test() {
        let error = require_program("no-such-program").unwrap_err().context("start a server");
        assert_eq!(find(&format!("Error: {error:?}\n")), Some("the program no-such-program"));
        assert_eq!(find("Error: start a server"), None);
    }
}
