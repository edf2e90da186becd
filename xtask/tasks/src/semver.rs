//! `cargo xtask semver`: checks with cargo-semver-checks that `postrider-inbox` still offers the released API. No other crate
//! has a public one. An item may go or change if the changelog names it by its full path.
//!
//! The tool compares the JSON output of rustdoc. Left to itself, it would compile the dependencies
//! twice in directories of its own. This module produces the JSON in the workspace's target directory instead,
//! where the rustdoc check has already compiled them. The JSON of the release is kept for later runs.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use testenv::process;
use xtask::workspace;

use crate::cargo_tool;

/// The Git revision of the latest release.
pub(crate) const RELEASE: &str = "c3791c52";
/// Each version of the tool reads the rustdoc output of only a few Rust versions.
const TOOL_VERSION: &str = "0.51.0";

/// JSON output is an unstable option. Setting the variable for all of Cargo would rebuild the dependencies.
///
/// The script also skips the other crates. Excluding their packages would change the features of the dependencies.
const RUSTDOC_WRAPPER: &str = r#"#!/bin/sh
[ "$CARGO_CRATE_NAME" = postrider_inbox ] || exit 0
RUSTC_BOOTSTRAP=1 exec rustdoc "$@"
"#;
const RUSTDOC_FLAGS: &str = "-Z unstable-options --output-format json --document-private-items --document-hidden-items --cap-lints allow";

const LIBRARY: &str = "postrider_inbox";
const JSON: &str = "postrider_inbox.json";
/// The page with the upgrade steps. Its section for the current version excuses the breaks that it names.
const NOTES: &str = "docs/changelog.md";

pub(crate) fn check(root: &Path) -> Result<()> {
    let tool = cargo_tool::install("cargo-semver-checks", TOOL_VERSION)?;
    let target = workspace::target_folder(root)?;
    let folder = target.join("semver");
    let release = folder.join(RELEASE);
    export_release(root, &release)?;
    let removed: Vec<String> = features(&release)?.difference(&features(root)?).cloned().collect();
    ensure!(removed.is_empty(), "keep the features of {RELEASE}: {} would be removed", removed.join(", "));

    let current = folder.join("current");
    let released = folder.join("released").join(format!("{RELEASE}-{}", rustdoc_version()?));
    if !released.join(JSON).exists() {
        document(&release, &target, &released)?;
    }
    document(root, &target, &current)?;

    let notes = fs::read_to_string(root.join(NOTES)).with_context(|| format!("read {NOTES}"))?;
    let mut promised =
        serde_json::from_slice(&fs::read(released.join(JSON))?).context("read the released API")?;
    withdraw(&mut promised, &announced_items(&notes, env!("CARGO_PKG_VERSION")));
    let baseline = current.join("promised.json");
    fs::write(&baseline, promised.to_string()).context("write the promised API")?;

    let mut compare = Command::new(tool);
    // Without a release type, a higher version number would permit any change.
    compare.args(["semver-checks", "--release-type", "minor", "--color", "never"]);
    compare.arg("--baseline-rustdoc").arg(baseline).arg("--current-rustdoc").arg(current.join(JSON));
    process::run(&mut compare).with_context(|| {
        format!("keep the API of {RELEASE}, or name each break in {NOTES} as `{LIBRARY}::path::Item`")
    })
}

/// The last segments of the library's paths that the section of `version` has in backticks.
fn announced_items<'a>(notes: &'a str, version: &str) -> BTreeSet<&'a str> {
    let section = notes.split("\n## ").find(|section| section.lines().next() == Some(version));
    let paths = section.unwrap_or_default().split('`').filter_map(|code| code.strip_prefix(LIBRARY));
    paths.filter_map(|path| Some(path.rsplit_once("::")?.1)).collect()
}

/// Makes the items with these names private in rustdoc's JSON, so that the comparison leaves them out.
fn withdraw(api: &mut Value, names: &BTreeSet<&str>) {
    for item in api["index"].as_object_mut().into_iter().flat_map(|index| index.values_mut()) {
        let name = item["name"].as_str().or(item["inner"]["use"]["name"].as_str());
        if name.is_some_and(|name| names.contains(name)) {
            item["visibility"] = "crate".into();
        }
    }
}

/// Writes the JSON of the library, as it is in the workspace `sources`, to the folder `output`.
fn document(sources: &Path, target: &Path, output: &Path) -> Result<()> {
    fs::create_dir_all(output).with_context(|| format!("create {}", output.display()))?;
    let wrapper = output.join("rustdoc");
    fs::write(&wrapper, RUSTDOC_WRAPPER).context("write the rustdoc wrapper")?;
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755))
        .context("make the wrapper executable")?;
    // Cargo skips rustdoc if the HTML output is up to date, even when the JSON output is missing.
    let written = target.join("doc");
    let html = written.join(LIBRARY);
    if html.exists() {
        fs::remove_dir_all(&html).with_context(|| format!("remove {}", html.display()))?;
    }
    let mut doc = workspace::cargo();
    doc.args(["doc", "--locked", "--workspace", "--all-features", "--no-deps", "--lib", "--target-dir"]);
    doc.arg(target).env("RUSTDOC", &wrapper).env("RUSTDOCFLAGS", RUSTDOC_FLAGS);
    process::run(doc.current_dir(sources))?;
    fs::rename(written.join(JSON), output.join(JSON)).context("find the output of rustdoc")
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

/// The library's Cargo features, which the output of rustdoc does not show.
fn features(workspace: &Path) -> Result<BTreeSet<String>> {
    let metadata = workspace::metadata(workspace)?;
    let mut packages = metadata["packages"].as_array().into_iter().flatten();
    let package =
        packages.find(|package| package["name"] == "postrider-inbox").context("find postrider-inbox")?;
    Ok(package["features"].as_object().into_iter().flat_map(|features| features.keys().cloned()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_full_paths_in_the_current_section_excuse_a_break() {
        let notes = "# Notes\n\n## 2.0\n\n`postrider_inbox::consumer::Gone` and `claim`\n\n## 1.0\n\n`postrider_inbox::Old`\n";
        assert_eq!(announced_items(notes, "2.0"), BTreeSet::from(["Gone"]));
        assert!(announced_items(notes, "3.0").is_empty());
    }
}
