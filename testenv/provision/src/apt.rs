//! Installs Debian and Ubuntu packages without starting or enabling the services that they contain.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail};
use nix::unistd::Uid;

use super::binaries;
use super::lock::Lock;
use super::services::Services;

/// Maintainer scripts run this before starting a service. Exit code 101 forbids the start; see
/// invoke-rc.d(8).
const POLICY: &str = "/usr/sbin/policy-rc.d";
/// This file stops postgresql-common from creating a default cluster; see `pg_createcluster(8)`.
const CLUSTERS: &str = "/etc/postgresql-common/createcluster.d/postrider.conf";

/// Whether the system is based on Debian.
pub(crate) fn exists() -> bool {
    Path::new("/etc/debian_version").is_file() && binaries::on_path("apt-get")
}

/// Whether this process can install packages, which requires root on a Debian-based system.
pub(crate) fn usable() -> bool {
    Uid::effective().is_root() && exists()
}

/// The commands that [`install`] runs.
pub(crate) fn command_lines(packages: &[&str]) -> [String; 2] {
    let install = format!("apt-get install --yes --no-install-recommends {}", packages.join(" "));
    ["apt-get update".to_owned(), install].map(|line| format!("DEBIAN_FRONTEND=noninteractive {line}"))
}

/// Whether dpkg lists `package` as installed.
pub(crate) fn is_installed(package: &str) -> bool {
    let query = Command::new("dpkg-query").args(["--show", "--showformat=${Status}", package]).output();
    query.is_ok_and(|query| query.stdout.ends_with(b"ok installed"))
}

/// Updates the package lists and installs `packages`, printing each command.
pub(crate) fn install(packages: &[&str]) -> Result<()> {
    let _lock = Lock::take("postrider-apt")?;
    let [update, install] = command_lines(packages);
    let _policy = FileOverride::new(POLICY, "#!/bin/sh\nexit 101\n", 0o755)?;
    let _clusters = FileOverride::new(CLUSTERS, "create_main_cluster = false\n", 0o644)?;
    run(&update)?;
    let services = Services::list(Path::new("/"));
    // An installation that fails may already have enabled some services.
    let installed = run(&install);
    let disabled = Vec::from_iter(services.disable_new()?);
    if !disabled.is_empty() {
        eprintln!("Disabled the new services, so that they do not start at boot: {}", disabled.join(", "));
    }
    installed
}

fn run(line: &str) -> Result<()> {
    eprintln!("+ {line}");
    // Progress goes to stderr, so that stdout contains only results.
    let done = Command::new("sh")
        .args(["-c", &format!("{line} >&2")])
        .stdin(Stdio::null())
        .status()
        .with_context(|| format!("start {line}"))?;
    if !done.success() {
        bail!("run {line}: {done}");
    }
    Ok(())
}

/// Replaces a file temporarily and restores the original on drop.
struct FileOverride {
    path: PathBuf,
    backup: PathBuf,
    /// The parent directory, if it had to be created.
    folder: Option<PathBuf>,
}

impl FileOverride {
    fn new(path: &str, text: &str, mode: u32) -> Result<Self> {
        let path = PathBuf::from(path);
        let backup = path.with_extension("before-postrider");
        let parent = path.parent().context("place a file: it has no folder")?;
        let folder = (!parent.exists()).then(|| parent.to_owned());
        fs::create_dir_all(parent).with_context(|| format!("create {}", parent.display()))?;
        // If an earlier run was killed, the backup already holds the original.
        if path.exists() && !backup.exists() {
            fs::rename(&path, &backup).with_context(|| format!("move {} aside", path.display()))?;
        }
        let active = Self { path, backup, folder };
        let path = &active.path;
        fs::write(path, text).with_context(|| format!("write {}", path.display()))?;
        fs::set_permissions(path, fs::Permissions::from_mode(mode))
            .with_context(|| format!("set the mode of {}", path.display()))?;
        Ok(active)
    }
}

impl Drop for FileOverride {
    fn drop(&mut self) {
        let restored = if self.backup.exists() {
            fs::rename(&self.backup, &self.path)
        } else {
            fs::remove_file(&self.path)
        };
        if let Err(error) = restored {
            eprintln!("failed to restore {}: {error}", self.path.display());
        }
        if let Some(folder) = &self.folder {
            // This fails harmlessly if a package added files to the directory.
            let _ = fs::remove_dir(folder);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_original_file_is_restored() {
        let parent = tempfile::tempdir().expect("create a folder");
        let folder = parent.path().join("placed");
        let file = folder.join("policy.d");
        let path = file.to_str().expect("the path is UTF-8");
        drop(FileOverride::new(path, "first", 0o644).expect("a file"));
        assert!(!folder.exists(), "the created directory is removed");

        fs::create_dir(&folder).expect("a folder");
        fs::write(&file, "before").expect("a file");
        let active = FileOverride::new(path, "meanwhile", 0o755).expect("a file");
        assert_eq!(fs::read_to_string(&file).expect("a file"), "meanwhile");
        // Simulate a killed run, which leaves both the override and the backup behind.
        std::mem::forget(active);
        drop(FileOverride::new(path, "again", 0o755).expect("a file"));
        assert_eq!(fs::read_to_string(&file).expect("a file"), "before");
        assert_eq!(fs::read_dir(&folder).expect("a folder").count(), 1);
    }
}
