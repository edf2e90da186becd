//! Runs a program to completion.

use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};

/// Prints `command` and runs it to completion. If it fails, the error contains its stdout and stderr.
pub fn run(command: &mut Command) -> Result<()> {
    eprintln!("+ {command:?}");
    output(command).map(drop)
}

/// Like [`run`], but prints nothing and returns the program's stdout.
pub(crate) fn output(command: &mut Command) -> Result<String> {
    let output = command.stdin(Stdio::null()).output().with_context(|| format!("start {command:?}"))?;
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    ensure!(output.status.success(), "run {command:?}: {stdout}{stderr}");
    Ok(stdout.into_owned())
}
