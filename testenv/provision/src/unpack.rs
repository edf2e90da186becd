//! Unpacks Debian packages into a private directory, and makes their programs run there.
//!
//! This needs no root access. The system's package lists and installed packages stay as they are.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::command::output;

/// The Erlang installation, relative to the directory into which its packages were unpacked.
pub(crate) const ERLANG: &str = "usr/lib/erlang";
/// Likewise, the directory of RabbitMQ's scripts.
pub(crate) const RABBITMQ: &str = "usr/lib/rabbitmq/bin";

/// Runs apt with its own package lists, and as if no package were installed.
pub(crate) struct PrivateApt {
    state: PathBuf,
    options: Vec<String>,
}

impl PrivateApt {
    /// Prepares to unpack packages from the system's sources into `prefix`.
    pub(crate) fn new(prefix: &Path) -> Result<Self> {
        let mut apt = Self { state: prefix.join("apt"), options: Vec::new() };
        for folder in ["lists/partial", "archives/partial", "none"].map(|folder| apt.state.join(folder)) {
            fs::create_dir_all(&folder).with_context(|| format!("create {}", folder.display()))?;
        }
        apt.write("Dir::State::Status", "status", "")?;
        apt.set_path("Dir::State::Lists", "lists");
        apt.set_path("Dir::Cache", ".");
        apt.options.extend(["Debug::NoLocking=true", "Acquire::Languages=none"].map(str::to_owned));
        Ok(apt)
    }

    /// Replaces the system's sources and preferences.
    pub(crate) fn use_sources(&mut self, sources: &str, preferences: &str) -> Result<()> {
        self.set_path("Dir::Etc::SourceParts", "none");
        self.set_path("Dir::Etc::PreferencesParts", "none");
        self.write("Dir::Etc::SourceList", "sources.list", sources)?;
        self.write("Dir::Etc::Preferences", "preferences", preferences)
    }

    /// Downloads the package lists.
    pub(crate) fn update(&self) -> Result<()> {
        output(self.command().arg("update")).map(drop)
    }

    /// The requested packages and all their dependencies, each as `name=version`.
    pub(crate) fn resolve(&self, requests: &[&str]) -> Result<Vec<String>> {
        let mut install = self.command();
        let plan = output(install.args(["install", "--simulate", "--no-install-recommends"]).args(requests))?;
        Ok(plan.lines().filter_map(planned_package).collect())
    }

    /// Downloads and unpacks `packages`, and removes apt's files.
    pub(crate) fn unpack(self, packages: &[String]) -> Result<()> {
        let prefix = self.state.parent().context("find the directory for the packages")?;
        let archives = self.state.join("archives");
        output(self.command().arg("download").args(packages).current_dir(&archives))?;
        for package in files(&archives)?.iter().filter(|file| file.extension() == Some("deb".as_ref())) {
            output(Command::new("dpkg-deb").arg("--extract").arg(package).arg(prefix))?;
        }
        fs::remove_dir_all(&self.state).with_context(|| format!("remove {}", self.state.display()))
    }

    fn write(&mut self, option: &str, name: &str, text: &str) -> Result<()> {
        self.set_path(option, name);
        fs::write(self.state.join(name), text).with_context(|| format!("write apt's {name}"))
    }

    fn set_path(&mut self, option: &str, name: &str) {
        self.options.push(format!("{option}={}", self.state.join(name).display()));
    }

    fn command(&self) -> Command {
        let mut apt = Command::new("apt-get");
        apt.env("LC_ALL", "C").args(self.options.iter().flat_map(|option| ["--option", option]));
        apt
    }
}

/// Reads a line such as `Inst libpq5 (15.8-0+deb12u1 Debian:12.7/stable [amd64])`.
fn planned_package(line: &str) -> Option<String> {
    let (name, rest) = line.strip_prefix("Inst ")?.split_once(" (")?;
    Some(format!("{name}={}", rest.split(' ').next()?))
}

/// Makes the programs below `folder` prefer the libraries below `prefix`, and its dynamic loader if it has one.
pub(crate) fn relocate(patchelf: &Path, prefix: &Path, folder: &Path) -> Result<()> {
    let libraries =
        ["usr/lib", "lib"].map(|lib| prefix.join(format!("{lib}/{}-linux-gnu", std::env::consts::ARCH)));
    let is_loader = |file: &PathBuf| {
        file.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"ld-linux"))
    };
    let mut patch = Command::new(patchelf);
    if let Some(loader) = files(&libraries[0]).unwrap_or_default().into_iter().find(is_loader) {
        patch.arg("--set-interpreter").arg(loader);
    }
    // Unlike RUNPATH, RPATH also applies to indirect dependencies and to modules that the program loads.
    patch.args(["--force-rpath", "--set-rpath"]).arg(std::env::join_paths(libraries)?);
    for file in files(folder)? {
        if file.parent().is_some_and(|parent| parent.ends_with("bin"))
            && fs::read(&file)?.starts_with(b"\x7fELF")
        {
            patch.arg(file);
        }
    }
    output(&mut patch).map(drop)
}

/// Calls [`relocate`] for Erlang, and corrects the fixed root directory in Debian's start script.
pub(crate) fn relocate_erlang(patchelf: &Path, prefix: &Path) -> Result<()> {
    let erlang = prefix.join(ERLANG);
    relocate(patchelf, prefix, &erlang)?;
    for script in files(&erlang)?.iter().filter(|file| file.ends_with("bin/erl")) {
        let text = fs::read_to_string(script)?;
        fs::write(script, text.replace("=/usr/lib/erlang", &format!("='{}'", erlang.display())))?;
    }
    Ok(())
}

/// The regular files below `folder`, without following links.
fn files(folder: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).with_context(|| format!("read {}", folder.display()))? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            found.extend(files(&entry.path())?);
        } else if entry.file_type()?.is_file() {
            found.push(entry.path());
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_installations_are_read_from_the_plan() {
        let plan = "Inst erlang-base (1:25.2.3+dfsg-1 Debian:12.7/stable [amd64]) []\n\
                    Conf erlang-base (1:25.2.3+dfsg-1 Debian:12.7/stable [amd64])";
        let packages: Vec<_> = plan.lines().filter_map(planned_package).collect();
        assert_eq!(packages, ["erlang-base=1:25.2.3+dfsg-1"]);
    }
}
