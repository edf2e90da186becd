//! Keeps the services of newly installed packages from starting at the next boot.
//!
//! A Debian package enables its service by creating links below `/etc`, even if `policy-rc.d` forbids it to start. This module
//! changes those links as `systemctl disable` and `update-rc.d disable` do. It does not call them, because a container often has
//! no `systemctl`. Debian keeps such a change when the package is upgraded.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

/// The directories with systemd's units and with the scripts of System V init.
const DEFINITIONS: [&str; 3] = ["lib/systemd/system", "usr/lib/systemd/system", "etc/init.d"];
/// The directories `*.wants` and `*.requires` in this one have a link to each enabled unit.
const SYSTEMD: &str = "etc/systemd/system";
/// In each of these, a link such as `S01name` starts a script, and `K01name` stops it.
const RUNLEVELS: [&str; 4] = ["etc/rc2.d", "etc/rc3.d", "etc/rc4.d", "etc/rc5.d"];

/// The services that a system had at one time, whether or not they were enabled.
pub(crate) struct Services {
    root: PathBuf,
    names: BTreeSet<String>,
}

impl Services {
    /// Lists the services of the system whose root directory is `root`.
    pub(crate) fn list(root: &Path) -> Self {
        let definitions = DEFINITIONS.iter().flat_map(|folder| entries(&root.join(folder)));
        // An instance of a template, such as `getty@tty1.service`, has a link but no file.
        let names = definitions.chain(enabled_units(root)).map(|path| name(&path)).collect();
        Self { root: root.to_owned(), names }
    }

    /// Disables the services that have been added since [`Self::list`], and returns their names.
    pub(crate) fn disable_new(&self) -> Result<BTreeSet<String>> {
        let mut disabled = BTreeSet::new();
        for link in enabled_units(&self.root) {
            let unit = name(&link);
            if !self.names.contains(&unit) {
                fs::remove_file(&link).with_context(|| format!("remove {}", link.display()))?;
                disabled.insert(unit);
            }
        }
        for link in RUNLEVELS.iter().flat_map(|folder| entries(&self.root.join(folder))) {
            let link_name = name(&link);
            // Two digits follow the letter.
            let Some(script) = link_name.strip_prefix('S').and_then(|rest| rest.get(2..)) else { continue };
            if !self.names.contains(script) {
                let stop = link.with_file_name(format!("K01{script}"));
                fs::rename(&link, stop).with_context(|| format!("rename {}", link.display()))?;
                disabled.insert(script.to_owned());
            }
        }
        Ok(disabled)
    }
}

fn enabled_units(root: &Path) -> Vec<PathBuf> {
    let has_links =
        |folder: &PathBuf| folder.extension().is_some_and(|end| end == "wants" || end == "requires");
    entries(&root.join(SYSTEMD)).into_iter().filter(has_links).flat_map(|folder| entries(&folder)).collect()
}

/// A missing directory has no entries.
fn entries(folder: &Path) -> Vec<PathBuf> {
    folder.read_dir().into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

fn name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_services_that_did_not_exist_before_are_disabled() {
        let temporary = tempfile::tempdir().expect("create a folder");
        let root = temporary.path();
        let create = |files: &[&str]| {
            for file in files.iter().map(|file| root.join(file)) {
                fs::create_dir_all(file.parent().unwrap()).unwrap();
                fs::write(file, "").unwrap();
            }
        };
        let enabled_before = ["etc/systemd/system/getty.target.wants/getty@tty1.service", "etc/rc2.d/S01old"];
        create(&enabled_before);
        create(&["lib/systemd/system/old.service", "etc/init.d/old"]);
        let services = Services::list(root);

        let enabled_by_upgrade = ["etc/systemd/system/multi-user.target.wants/old.service"];
        let added = ["etc/systemd/system/sockets.target.wants/new.socket", "etc/rc2.d/S20new"];
        create(&enabled_by_upgrade);
        create(&added);
        create(&["lib/systemd/system/new.socket", "etc/init.d/new"]);

        assert_eq!(Vec::from_iter(services.disable_new().unwrap()), ["new", "new.socket"]);
        for file in enabled_before.iter().chain(&enabled_by_upgrade).chain(&["etc/rc2.d/K01new"]) {
            assert!(root.join(file).exists(), "{file}");
        }
        for file in added {
            assert!(!root.join(file).exists(), "{file}");
        }
    }
}
