//! Builds the Debian package and the software bill of materials.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use xtask::workspace;

use super::binary::{Binary, PROFILE};
use super::tools::Tools;
use super::{manual, output, run_verbose};

const MANIFEST: &str = "crates/postrider/Cargo.toml";
const MAINTAINER: &str = "The Postrider authors <maintainers@postrider.invalid>";

/// Builds the package as `crates/postrider/Cargo.toml` describes it.
pub(super) fn debian(root: &Path, binary: &Binary, tools: &Tools, out: &Path) -> Result<Vec<PathBuf>> {
    generate_files(root, binary)?;
    let mut deb = tools.cargo()?;
    deb.args(["deb", "--no-build", "--no-strip", "--target", &binary.triple, "--manifest-path", MANIFEST]);
    deb.args(["--profile", PROFILE]);
    deb.arg("--output").arg(out).env("SOURCE_DATE_EPOCH", commit_time(root)?).current_dir(root);
    let printed = String::from_utf8(output(&mut deb)?).context("read the package's name")?;
    Ok(printed.lines().map(PathBuf::from).collect())
}

/// Generates the manual, man pages, shell completions, example configuration and changelog.
fn generate_files(root: &Path, binary: &Binary) -> Result<()> {
    let parts = binary.stripped.parent().context("find the folder of the parts")?;
    manual::copy(root, &parts.join("manual"))?;
    let man = parts.join("man");
    if man.exists() {
        fs::remove_dir_all(&man).context("remove the old man pages")?;
    }
    run_verbose(Command::new(&binary.stripped).arg("man").arg(&man))?;
    fs::create_dir_all(parts.join("completions")).context("create a folder for completions")?;
    for (words, file) in [
        (&["completions", "bash"][..], "completions/bash"),
        (&["completions", "fish"], "completions/fish"),
        (&["completions", "zsh"], "completions/zsh"),
        (&["config", "--example"], "postrider.toml"),
    ] {
        let text = output(Command::new(&binary.stripped).args(words))?;
        fs::write(parts.join(file), text).with_context(|| format!("write {file}"))?;
    }
    let changes = parts.join("changelog.Debian");
    fs::write(&changes, changelog(root)?).context("write the list of changes")?;
    // `--no-name` omits the timestamp, which keeps the build reproducible.
    run_verbose(
        Command::new("gzip").args(["-9", "--no-name", "--force", "--recursive"]).arg(changes).arg(man),
    )
}

/// Debian requires a changelog. This one only names the commit.
fn changelog(root: &Path) -> Result<String> {
    let mut commit = Command::new("git");
    let commit = output(commit.args(["log", "-1", "--format=%h, %aD"]).current_dir(root))?;
    let commit = String::from_utf8(commit).context("read the last commit")?;
    let (id, date) = commit.trim().split_once(", ").context("read the last commit")?;
    let version = env!("CARGO_PKG_VERSION");
    Ok(format!(
        "postrider ({version}-1) unstable; urgency=medium\n\n  * Version {version}, commit {id}.\n\n -- {MAINTAINER}  {date}\n"
    ))
}

/// Lists every crate in the binary in `CycloneDX` format.
pub(super) fn bill_of_materials(root: &Path, binary: &Binary, tools: &Tools, out: &Path) -> Result<PathBuf> {
    let mut cyclonedx = tools.cargo()?;
    cyclonedx.args(["cyclonedx", "--format", "json", "--spec-version", "1.5", "--target", &binary.triple]);
    cyclonedx.args(["--override-filename", "bill-of-materials", "--manifest-path", MANIFEST]);
    run_verbose(cyclonedx.env("SOURCE_DATE_EPOCH", commit_time(root)?).current_dir(root))?;
    let list = out.join(binary.name(".cdx.json"));
    // The tool writes a file next to each workspace manifest, with absolute paths. Keep one and remove the
    // paths.
    let text = fs::read_to_string(root.join("crates/postrider/bill-of-materials.json"));
    let text = text.context("read the list that cyclonedx has written")?;
    fs::write(&list, text.replace(&*root.to_string_lossy(), "/postrider"))
        .context("write the list of crates")?;
    for written in workspace::files(root)?.iter().filter(|file| file.ends_with("/bill-of-materials.json")) {
        fs::remove_file(root.join(written)).with_context(|| format!("remove {written}"))?;
    }
    Ok(list)
}

/// The commit's timestamp, used as `SOURCE_DATE_EPOCH` for reproducible builds.
fn commit_time(root: &Path) -> Result<String> {
    let time = output(Command::new("git").args(["log", "-1", "--format=%ct"]).current_dir(root))?;
    Ok(String::from_utf8(time).context("read the time of the last commit")?.trim().to_owned())
}
