//! `cargo xtask semver`: checks with cargo-semver-checks that the library crates still offer the released API.
//!
//! The tool compares the JSON output of rustdoc. Left to itself, it would compile the dependencies of each crate
//! twice in directories of its own. This module produces the JSON in the workspace's target directory instead,
//! where the rustdoc check has already compiled them. The JSON of the release is kept for later runs.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use testenv::process;
use xtask::workspace;

use crate::cargo_tool;

/// The Git revision of the latest release.
pub(crate) const RELEASE: &str = "e33b6a96";
/// Each version of the tool reads the rustdoc output of only a few Rust versions.
const TOOL_VERSION: &str = "0.51.0";

/// JSON output is an unstable option. Setting the variable for all of Cargo would rebuild the dependencies.
///
/// The script also skips the harness and xtask. Excluding their packages would change the features of the dependencies.
const RUSTDOC_WRAPPER: &str = r#"#!/bin/sh
case $CARGO_CRATE_NAME in provision | testenv | xtask*) exit 0 ;; esac
RUSTC_BOOTSTRAP=1 exec rustdoc "$@"
"#;
const RUSTDOC_FLAGS: &str = "-Z unstable-options --output-format json --document-private-items --document-hidden-items --cap-lints allow";

/// The Cargo features of each library under `crates/`, by crate name.
type Libraries = BTreeMap<String, BTreeSet<String>>;

pub(crate) fn check(root: &Path) -> Result<()> {
    let tool = cargo_tool::install("cargo-semver-checks", TOOL_VERSION)?;
    let target = workspace::target_folder(root)?;
    let folder = target.join("semver");
    let release = folder.join(RELEASE);
    export_release(root, &release)?;
    let released = libraries(&release)?;
    let mut breaks = removed_crates_and_features(&released, &libraries(root)?);
    ensure!(breaks.is_empty(), "keep the API of {RELEASE}:\n{}", breaks.join("\n"));

    let current_json = folder.join("current");
    let released_json = folder.join("released").join(format!("{RELEASE}-{}", rustdoc_version()?));
    if !released.keys().all(|name| json_file(&released_json, name).exists()) {
        document(&release, &released, &target, &released_json)?;
    }
    document(root, &released, &target, &current_json)?;
    for name in released.keys() {
        let mut compare = Command::new(&tool);
        // Without a release type, a higher version number would permit any change.
        compare.args(["semver-checks", "--release-type", "minor", "--color", "never"]);
        compare.arg("--baseline-rustdoc").arg(json_file(&released_json, name));
        compare.arg("--current-rustdoc").arg(json_file(&current_json, name));
        breaks.extend(process::run(&mut compare).err().map(|error| format!("{error:#}")));
    }
    ensure!(breaks.is_empty(), "keep the API of {RELEASE}:\n{}", breaks.join("\n"));
    Ok(())
}

/// Writes the JSON of `libraries`, as they are in the workspace `sources`, to the folder `output`.
fn document(sources: &Path, libraries: &Libraries, target: &Path, output: &Path) -> Result<()> {
    fs::create_dir_all(output).with_context(|| format!("create {}", output.display()))?;
    let wrapper = output.join("rustdoc");
    fs::write(&wrapper, RUSTDOC_WRAPPER).context("write the rustdoc wrapper")?;
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755))
        .context("make the wrapper executable")?;
    // Cargo skips rustdoc if the HTML output is up to date, even when the JSON output is missing.
    let written = target.join("doc");
    for html in libraries.keys().map(|name| written.join(name)).filter(|html| html.exists()) {
        fs::remove_dir_all(&html).with_context(|| format!("remove {}", html.display()))?;
    }
    let mut doc = workspace::cargo();
    doc.args(["doc", "--locked", "--workspace", "--all-features", "--no-deps", "--lib", "--target-dir"]);
    doc.arg(target).env("RUSTDOC", &wrapper).env("RUSTDOCFLAGS", RUSTDOC_FLAGS);
    process::run(doc.current_dir(sources))?;
    for name in libraries.keys() {
        fs::rename(json_file(&written, name), json_file(output, name))
            .with_context(|| format!("find the rustdoc output of {name}"))?;
    }
    Ok(())
}

fn json_file(folder: &Path, library: &str) -> PathBuf {
    folder.join(format!("{library}.json"))
}

/// The version of rustdoc, which decides the format of the JSON, as a part of a file name.
fn rustdoc_version() -> Result<String> {
    let output = Command::new("rustdoc").arg("--version").output().context("start rustdoc")?;
    ensure!(output.status.success(), "read rustdoc's version: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).trim().replace(['(', ')'], "").replace(' ', "-"))
}

/// Writes the files of [`RELEASE`] to `folder`.
fn export_release(root: &Path, folder: &Path) -> Result<()> {
    fs::create_dir_all(folder).with_context(|| format!("create {}", folder.display()))?;
    let archive = folder.with_extension("tar");
    process::run(Command::new("git").args(["archive", RELEASE, "--output"]).arg(&archive).current_dir(root))
        .with_context(|| {
            format!("read the release {RELEASE}; a shallow clone needs `git fetch --unshallow`")
        })?;
    process::run(Command::new("tar").arg("-xf").arg(&archive).current_dir(folder))?;
    // In a shared target directory, only the version tells Cargo that these are different crates.
    let manifest = fs::read_to_string(folder.join("Cargo.toml")).context("read the release's manifest")?;
    ensure!(
        !manifest.contains(concat!("\nversion = \"", env!("CARGO_PKG_VERSION"), "\"")),
        "compare with {RELEASE}, which has the same version: raise the version in Cargo.toml"
    );
    Ok(())
}

fn libraries(workspace: &Path) -> Result<Libraries> {
    let metadata = workspace::metadata(workspace)?;
    let crates = Path::new(metadata["workspace_root"].as_str().context("find the workspace")?).join("crates");
    let mut libraries = Libraries::new();
    for package in metadata["packages"].as_array().into_iter().flatten() {
        let is_product =
            package["manifest_path"].as_str().is_some_and(|path| Path::new(path).starts_with(&crates));
        let library =
            package["targets"].as_array().into_iter().flatten().find(|target| target["kind"][0] == "lib");
        if is_product && let Some(name) = library.and_then(|library| library["name"].as_str()) {
            let features = package["features"].as_object().into_iter().flat_map(|features| features.keys());
            libraries.insert(name.to_owned(), features.cloned().collect());
        }
    }
    ensure!(!libraries.is_empty(), "find a library in {}", crates.display());
    Ok(libraries)
}

/// The breaks that the output of rustdoc does not show.
fn removed_crates_and_features(released: &Libraries, current: &Libraries) -> Vec<String> {
    let removed = released.iter().flat_map(|(name, features)| match current.get(name) {
        None => vec![format!("the crate {name} was removed")],
        Some(kept) => features
            .difference(kept)
            .map(|gone| format!("the feature {gone} of {name} was removed"))
            .collect(),
    });
    removed.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crates_and_features_may_be_added_but_not_removed() {
        let library = |name: &str, feature: &str| (name.to_owned(), BTreeSet::from([feature.to_owned()]));
        let released = Libraries::from([library("a", "sqlx"), library("b", "tls"), library("c", "tls")]);
        let current = Libraries::from([library("a", "diesel"), library("c", "tls"), library("d", "tls")]);
        assert_eq!(
            removed_crates_and_features(&released, &current),
            ["the feature sqlx of a was removed", "the crate b was removed"]
        );
    }
}
