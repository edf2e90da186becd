//! Runs Python and JavaScript programs.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use testenv::languages;
use tokio::process::Command;

use super::process::LIMIT;

/// The folder of the Python consumer and its requirements.
const CLIENTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clients");
/// The folder in which the Node.js dependencies are installed.
const NODE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../inbox/clients/node");

/// A command that reads one CloudEvent from `queue`.
pub(crate) async fn consumer(queue: &str) -> Result<Command> {
    let folder = Path::new(CLIENTS);
    let packages = locate(|| languages::python_packages(Path::new(CLIENTS))).await?;
    let mut command = Command::new(locate(languages::python).await?);
    command.arg(folder.join("consumer.py")).arg(queue).env("PYTHONPATH", packages);
    Ok(command)
}

/// A command that runs Python source code.
pub(crate) async fn python(source: &str) -> Result<Command> {
    let mut command = Command::new(locate(languages::python).await?);
    command.args(["-c", source]);
    Ok(command)
}

/// A command that runs JavaScript source code as a module.
pub(crate) async fn node(source: &str) -> Result<Command> {
    let mut command = Command::new(locate(|| languages::node(Path::new(NODE))).await?);
    // Node.js resolves imports from the working directory.
    command.args(["--input-type=module", "--eval", source]).current_dir(NODE);
    Ok(command)
}

/// Runs a command, checks that it succeeds and returns its stdout.
pub(crate) async fn output(mut command: Command) -> Result<String> {
    command.stdin(Stdio::null()).kill_on_drop(true);
    let done = tokio::time::timeout(2 * LIMIT, command.output()).await.context("wait for the program")?;
    let done = done.context("start the program")?;
    ensure!(done.status.success(), "{}: {}", done.status, String::from_utf8_lossy(&done.stderr));
    String::from_utf8(done.stdout).context("read what it printed")
}

/// Runs a toolchain lookup on a blocking thread, because it may install packages.
async fn locate(lookup: impl FnOnce() -> Result<PathBuf> + Send + 'static) -> Result<PathBuf> {
    tokio::task::spawn_blocking(lookup).await.context("look for the language")?
}
