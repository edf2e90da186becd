//! `cargo xtask compat`: runs the examples of the latest release's manual against today's libraries and SQL files.

use std::path::Path;
use std::process::ExitCode;

use anyhow::Result;
use xtask::cli::{CompatArgs, TestArgs};

/// The start of the labels of these tests, which belong to the weekly tier.
pub(super) const TESTS: &str = "inbox/clients released_manual::";

pub(crate) async fn run(root: &Path, arguments: CompatArgs) -> Result<ExitCode> {
    let CompatArgs { prefixes, list, yes } = arguments;
    let filters = if prefixes.is_empty() {
        vec![TESTS.to_owned()]
    } else {
        prefixes.iter().map(|prefix| format!("{TESTS}{prefix}")).collect()
    };
    super::run(root, TestArgs { filters, weekly: true, list, yes, ..TestArgs::default() }).await
}
