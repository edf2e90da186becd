//! `postrider completions`: generates shell completions.

use anyhow::Context as _;
use clap::Command;
use clap_complete::Shell;
use postrider_terminal::print;

/// Prints the completion script for `shell`.
pub(crate) fn completions(mut command: Command, shell: Shell) -> anyhow::Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, "postrider", &mut script);
    print(&String::from_utf8(script).context("generate the completion script")?)
}
