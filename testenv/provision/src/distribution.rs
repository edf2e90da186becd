//! Unpacks the servers of this machine's Debian or Ubuntu release, for a user who cannot install packages.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use crate::unpack::{self, PrivateApt};
use crate::{apt, binaries, cache};

const CACHE: &str = "postrider-debian";
const SPEC: &str = "servers";
const POSTGRES: &str = "usr/lib/postgresql";

/// The packages to unpack, with their dependencies.
const REQUESTS: [&str; 3] = ["postgresql", "rabbitmq-server", "patchelf"];
/// The packages whose names begin like this are unpacked even if the system has them, because they find each other's
/// files by relative paths.
const PROGRAMS: [&str; 4] = ["postgresql-", "rabbitmq-server", "erlang-", "patchelf"];

/// The directories of the unpacked servers.
#[derive(Debug)]
pub struct Unpacked {
    /// PostgreSQL's programs.
    pub postgres: PathBuf,
    /// RabbitMQ's scripts.
    pub rabbitmq: PathBuf,
}

impl Unpacked {
    fn at(prefix: &Path) -> Option<Self> {
        let (_, postgres) = binaries::numbered(&prefix.join(POSTGRES), "").into_iter().max()?;
        Some(Self { postgres: postgres.join("bin"), rabbitmq: prefix.join(unpack::RABBITMQ) })
    }
}

/// The servers, if [`servers`] has unpacked them before.
pub(crate) fn existing() -> Option<Unpacked> {
    Unpacked::at(&cache::existing(CACHE, SPEC)?)
}

/// Returns both servers. The first call on a machine blocks while it downloads them.
pub fn servers() -> Result<Unpacked> {
    let prefix = cache::installation(CACHE, SPEC, |prefix| {
        eprintln!("Unpacking this system's packages of PostgreSQL and RabbitMQ into {}", prefix.display());
        let apt = PrivateApt::new(prefix)?;
        // The update also fails if an unrelated repository does.
        if let Err(error) = apt.update() {
            eprintln!("warning: failed to {error:#}");
        }
        let mut packages = apt.resolve(&REQUESTS)?;
        packages.retain(|package| is_needed(package.split('=').next().unwrap_or(package)));
        apt.unpack(&packages)?;
        let patchelf = prefix.join("usr/bin/patchelf");
        unpack::relocate(&patchelf, prefix, &prefix.join(POSTGRES))?;
        unpack::relocate_erlang(&patchelf, prefix)
    })?;
    Unpacked::at(&prefix).with_context(|| format!("find PostgreSQL in {}", prefix.display()))
}

/// Apart from libraries, the dependencies serve only to run the servers as system services.
fn is_needed(name: &str) -> bool {
    PROGRAMS.iter().any(|start| name.starts_with(start))
        || name.starts_with("lib") && !apt::is_installed(name)
}
