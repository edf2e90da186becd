//! Unpacks servers from Debian unstable and experimental, which have new versions before conda-forge does.
//!
//! A server is unpacked with all its libraries, including the C library, and its programs are patched to load those.
//! The system's package lists and installed packages stay as they are. These suites change daily, so neither test
//! tier may depend on them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use super::cache;
use crate::process;

const KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";
const MIRROR: &str = "http://deb.debian.org/debian";

/// The `bin` directory of a PostgreSQL major version.
pub(super) fn postgres(major: u32) -> Result<PathBuf> {
    let (package, bin) = (format!("postgresql-{major}"), format!("usr/lib/postgresql/{major}/bin"));
    let prefix = cache::installation("postrider-debian", &package, |prefix| {
        unpack(prefix, &package, &package)?;
        relocate(prefix, &prefix.join(&bin))
    })?;
    Ok(prefix.join(bin))
}

/// The script directory of a RabbitMQ release series.
pub(super) fn rabbitmq(version: &str) -> Result<PathBuf> {
    let prefix = cache::installation("postrider-debian", &format!("rabbitmq-server-{version}"), |prefix| {
        unpack(prefix, "rabbitmq-server", &format!("rabbitmq-server={version}.*"))?;
        let erlang = prefix.join("usr/lib/erlang");
        relocate(prefix, &erlang)?;
        // Debian's start script has a fixed root directory.
        for script in files(&erlang)?.iter().filter(|file| file.ends_with("bin/erl")) {
            let text = fs::read_to_string(script)?;
            fs::write(script, text.replace("=/usr/lib/erlang", &format!("='{}'", erlang.display())))?;
        }
        Ok(())
    })?;
    Ok(prefix.join("usr/lib/rabbitmq/bin"))
}

/// Unpacks `request` and its dependencies. Only packages built from `source` may come from experimental.
fn unpack(prefix: &Path, source: &str, request: &str) -> Result<()> {
    ensure!(
        Path::new(KEYRING).is_file(),
        "install {request} from Debian unstable: this needs apt and the package debian-archive-keyring"
    );
    let state = prefix.join("apt");
    for folder in ["lists/partial", "archives/partial", "none"] {
        fs::create_dir_all(state.join(folder)).with_context(|| format!("create {}", state.display()))?;
    }
    let suites = ["unstable", "experimental"]
        .map(|suite| format!("deb [signed-by={KEYRING}] {MIRROR} {suite} main\n"));
    fs::write(state.join("sources.list"), suites.concat())?;
    fs::write(
        state.join("preferences"),
        format!("Package: src:{source}\nPin: release a=experimental\nPin-Priority: 500\n"),
    )?;
    // With no package installed, apt downloads every dependency.
    fs::write(state.join("status"), "")?;
    let apt = |arguments: &[&str]| {
        let mut apt = Command::new("apt-get");
        for (option, path) in [
            ("Dir::Etc::SourceList", "sources.list"),
            ("Dir::Etc::SourceParts", "none"),
            ("Dir::Etc::Preferences", "preferences"),
            ("Dir::Etc::PreferencesParts", "none"),
            ("Dir::State::Lists", "lists"),
            ("Dir::State::Status", "status"),
            ("Dir::Cache", "."),
        ] {
            apt.arg("--option").arg(format!("{option}={}", state.join(path).display()));
        }
        process::run(apt.args(["--option", "Debug::NoLocking=true", "--yes"]).args(arguments))
    };
    apt(&["update"])?;
    apt(&["install", "--download-only", "--no-install-recommends", request])?;
    for package in
        files(&state.join("archives"))?.iter().filter(|file| file.extension() == Some("deb".as_ref()))
    {
        process::run(Command::new("dpkg-deb").arg("--extract").arg(package).arg(prefix))?;
    }
    fs::remove_dir_all(&state).with_context(|| format!("remove {}", state.display()))
}

/// Makes the programs below `folder` use the loader and libraries below `prefix`.
fn relocate(prefix: &Path, folder: &Path) -> Result<()> {
    super::apt(&["patchelf"])?;
    let libraries = prefix.join(format!("usr/lib/{}-linux-gnu", std::env::consts::ARCH));
    let is_loader = |file: &PathBuf| {
        file.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"ld-linux"))
    };
    let loader =
        files(&libraries)?.into_iter().find(is_loader).context("find the unpacked dynamic loader")?;
    let mut patch = Command::new("patchelf");
    // Unlike RUNPATH, RPATH also applies to indirect dependencies and to modules that the program loads.
    patch.arg("--set-interpreter").arg(loader).args(["--force-rpath", "--set-rpath"]).arg(libraries);
    for file in files(folder)? {
        if file.parent().is_some_and(|parent| parent.ends_with("bin"))
            && fs::read(&file)?.starts_with(b"\x7fELF")
        {
            patch.arg(file);
        }
    }
    process::run(&mut patch)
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
