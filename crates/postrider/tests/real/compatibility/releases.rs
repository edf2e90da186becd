//! Finds the files of the recorded releases. `tests/releases/README.md` describes the layout.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};

pub(super) const RELEASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/releases");

/// The folders of all releases, oldest first.
pub(super) fn releases() -> Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(RELEASES)?.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    let mut folders: Vec<_> = entries.into_iter().filter(|entry| entry.is_dir()).collect();
    ensure!(folders.len() >= 2, "recorded releases are missing: {folders:?}");
    folders.sort_by_cached_key(|folder| version(folder));
    Ok(folders)
}

/// A release's version, in a form that can be compared.
fn version(release: &Path) -> (Vec<u32>, bool, String) {
    let name = release.file_name().unwrap_or_default().to_string_lossy();
    let (version, prerelease) = name.split_once('-').unwrap_or((&name, ""));
    let numbers = version.split('.').map(|part| part.parse().expect("a version")).collect();
    (numbers, prerelease.is_empty(), prerelease.to_owned())
}

/// Whether the current relay and commands run on a release's schema before `init` has upgraded it.
pub(super) fn is_supported(release: &Path) -> bool {
    version(release) >= version(Path::new("0.11.0"))
}

/// The releases whose recording includes the dump `file`.
pub(crate) fn releases_with(file: &str) -> Result<Vec<PathBuf>> {
    let folders: Vec<_> = releases()?.into_iter().filter(|release| release.join(file).exists()).collect();
    ensure!(!folders.is_empty(), "no recorded release has {file}");
    Ok(folders)
}

/// Which releases a test takes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Releases {
    /// The oldest and the latest release of those that need `init` first, and of those that do not.
    Outermost,
    /// All others.
    Between,
}

impl Releases {
    /// The selected releases whose recording includes the dump `file`.
    pub(super) fn with(self, file: &str) -> Result<Vec<PathBuf>> {
        let all = releases_with(file)?;
        let groups = all.chunk_by(|left, right| is_supported(left) == is_supported(right));
        let outermost: Vec<_> = groups.flat_map(|group| [group.first(), group.last()]).flatten().collect();
        Ok(all
            .iter()
            .filter(|release| outermost.contains(release) == (self == Self::Outermost))
            .cloned()
            .collect())
    }
}

/// The path of one of a release's configuration files. It is in an earlier release's folder if it has not changed since.
pub(crate) fn configuration(release: &Path, file: &str) -> Result<PathBuf> {
    let earlier = releases()?.into_iter().rev().skip_while(|folder| folder != release);
    let found = earlier.map(|folder| folder.join(file)).find(|path| path.exists());
    found.with_context(|| format!("find {file} of {}", release.display()))
}

#[test]
fn a_release_uses_the_latest_configuration_that_is_not_newer() -> Result<()> {
    let stored_in = |release: &str, file| configuration(&Path::new(RELEASES).join(release), file);
    for (release, folder) in [("0.1.0-pre2", "0.1.0-pre2"), ("0.1.0", "0.1.0"), ("0.6.0", "0.2.0")] {
        assert!(stored_in(release, "postrider.toml")?.ends_with(format!("{folder}/postrider.toml")));
    }
    assert!(stored_in("0.10.0", "values.yaml")?.ends_with("0.2.0/values.yaml"));
    assert!(stored_in("0.1.0-pre2", "values.yaml").is_err());
    Ok(())
}
