//! Programs in other languages, run to their end.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use testenv::languages;
use tokio::process::Command;

use super::process::LIMIT;

/// The programs of this ring, and what they need.
const CLIENTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clients");
/// Where the libraries of Node.js are.
const NODE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../inbox/clients/node");

/// The consumer of `clients`, for a queue.
pub(crate) async fn consumer(queue: &str) -> Result<Command> {
    let folder = Path::new(CLIENTS);
    let packages = found(|| languages::python_packages(Path::new(CLIENTS))).await?;
    let mut command = Command::new(found(languages::python).await?);
    command.arg(folder.join("consumer.py")).arg(queue).env("PYTHONPATH", packages);
    Ok(command)
}

/// These lines of Python.
pub(crate) async fn python(lines: &str) -> Result<Command> {
    let mut command = Command::new(found(languages::python).await?);
    command.args(["-c", lines]);
    Ok(command)
}

/// These lines of JavaScript, as a module.
pub(crate) async fn node(lines: &str) -> Result<Command> {
    let mut command = Command::new(found(|| languages::node(Path::new(NODE))).await?);
    // Modules are looked for from there.
    command.args(["--input-type=module", "--eval", lines]).current_dir(NODE);
    Ok(command)
}

/// Runs it, which succeeds, and returns what it printed.
pub(crate) async fn output(mut command: Command) -> Result<String> {
    command.stdin(Stdio::null()).kill_on_drop(true);
    let done = tokio::time::timeout(2 * LIMIT, command.output()).await.context("wait for the program")?;
    let done = done.context("start the program")?;
    ensure!(done.status.success(), "{}: {}", done.status, String::from_utf8_lossy(&done.stderr));
    String::from_utf8(done.stdout).context("read what it printed")
}

/// Looking for a language may install its libraries.
async fn found(look: impl FnOnce() -> Result<PathBuf> + Send + 'static) -> Result<PathBuf> {
    tokio::task::spawn_blocking(look).await.context("look for the language")?
}
