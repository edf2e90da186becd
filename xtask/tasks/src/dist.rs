//! `cargo xtask dist`: builds the release artifacts and prints their sizes.

mod binary;
mod libraries;
mod manual;
mod package;
mod tools;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use xtask::cli::{DistArgs, Part};
use xtask::workspace;

use binary::Binary;
use tools::Tools;

/// The largest allowed size of the stripped binary. With glibc, the binary has about 20 MB.
/// The purpose of the limit is to catch large accidental additions, such as leftover symbols.
const BINARY_BYTES_MAX: u64 = 25_000_000;

pub(crate) fn run(root: &Path, arguments: DistArgs) -> Result<()> {
    let target = workspace::target_folder(root)?;
    let out = arguments.out.unwrap_or_else(|| target.join("dist"));
    // Some tools run in a different working directory.
    let out = std::path::absolute(out).context("find the folder for the artifacts")?;
    fs::create_dir_all(&out).with_context(|| format!("create {}", out.display()))?;
    let is_selected = |part| arguments.only.is_none_or(|only| only == part);
    if is_selected(Part::Libraries) {
        print_sizes(&libraries::build(root, &target, &out)?)?;
    }
    if is_selected(Part::Relay) {
        build_relay(root, &target, &out)?;
    }
    Ok(())
}

fn build_relay(root: &Path, target: &Path, out: &Path) -> Result<()> {
    let tools = Tools::install(&target.join("dist-tools"))?;
    let binary = Binary::build(root, target, &tools)?;
    let artifacts = [
        vec![
            copy(&binary.stripped, &out.join(binary.name("")))?,
            copy(&binary.symbols, &out.join(binary.name(".debug")))?,
        ],
        package::debian(root, &binary, &tools, out)?,
        vec![package::bill_of_materials(root, &binary, &tools, out)?],
    ];
    print_sizes(&artifacts.concat())?;
    println!("linked with {}", binary.libc);
    let bytes = fs::metadata(&binary.stripped).context("measure the binary")?.len();
    ensure!(bytes <= BINARY_BYTES_MAX, "keep the binary below {BINARY_BYTES_MAX} bytes: it has {bytes}");
    Ok(())
}

fn print_sizes(artifacts: &[PathBuf]) -> Result<()> {
    for artifact in artifacts {
        println!("{:>11} {}", size(artifact)?, artifact.display());
    }
    Ok(())
}

fn copy(from: &Path, to: &Path) -> Result<PathBuf> {
    fs::copy(from, to).with_context(|| format!("write {}", to.display()))?;
    Ok(to.to_owned())
}

fn size(path: &Path) -> Result<String> {
    let bytes = fs::metadata(path).with_context(|| format!("measure {}", path.display()))?.len();
    Ok(format!("{}.{:03} MB", bytes / 1_000_000, bytes / 1000 % 1000))
}

/// Prints and runs a command, sending its output to stderr.
fn run_verbose(command: &mut Command) -> Result<()> {
    eprintln!("+ {}", line(command));
    let done = command.stdin(Stdio::null()).stdout(Stdio::from(std::io::stderr())).status();
    let done = done.with_context(|| format!("start {}", line(command)))?;
    ensure!(done.success(), "run {}: {done}", line(command));
    Ok(())
}

/// Runs a command and returns its stdout.
fn output(command: &mut Command) -> Result<Vec<u8>> {
    let done = command.stdin(Stdio::null()).stderr(Stdio::inherit()).output();
    let done = done.with_context(|| format!("start {}", line(command)))?;
    ensure!(done.status.success(), "run {}: {}", line(command), done.status);
    Ok(done.stdout)
}

fn line(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ")
}
