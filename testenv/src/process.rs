//! Child processes and their resources: users, temporary directories and ports.

pub(crate) mod account;
pub(crate) mod children;
mod daemon;
pub(crate) mod guard;
pub(crate) mod log;
pub(crate) mod port;
pub(crate) mod seed;
pub(crate) mod work_dir;
pub mod worker;

use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};

pub use account::Account;
pub use daemon::Daemon;
pub use port::Port;
pub use work_dir::WorkDir;

/// Prints `command` and runs it to completion. If it fails, the error contains its stdout and stderr.
pub fn run(command: &mut Command) -> Result<()> {
    eprintln!("+ {command:?}");
    let output = command.stdin(Stdio::null()).output().with_context(|| format!("start {command:?}"))?;
    let printed = [output.stdout, output.stderr].concat();
    ensure!(output.status.success(), "run {command:?}: {}", String::from_utf8_lossy(&printed));
    Ok(())
}
