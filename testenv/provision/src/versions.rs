//! Selects the PostgreSQL and RabbitMQ versions that tests run on.

use std::ffi::OsString;
use std::path::PathBuf;
use std::str::FromStr;

use anyhow::{Context as _, Error, Result, bail};

use crate::{POSTGRES_PACKAGE, RABBITMQ_PACKAGE, apt, binaries, conda, distribution, lack, unstable};

/// The environment variable that selects the default servers; see [`Versions`] for its values.
pub const VARIABLE: &str = "TESTENV_SERVERS";
/// The PostgreSQL version that `current` selects.
pub const CURRENT_POSTGRES: u32 = 18;
/// The RabbitMQ version that `current` selects.
pub const CURRENT_RABBITMQ: &str = "4.2";
/// The PostgreSQL version that `next` selects. conda-forge does not have it yet.
pub const NEXT_POSTGRES: u32 = 19;
/// The RabbitMQ version that `next` selects. conda-forge does not have it yet.
pub const NEXT_RABBITMQ: &str = "4.3";
/// The directory of RabbitMQ's scripts in a conda environment.
const CONDA_RABBITMQ: &str = "lib/rabbitmq/sbin";

/// Server versions, parsed from `system`, `current`, `next` or a list such as `postgres=17,rabbitmq=4.2`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Versions {
    /// A PostgreSQL major version, or `None` for the newest installed server.
    pub postgres: Option<u32>,
    /// A RabbitMQ version, or `None` for the installed server.
    pub rabbitmq: Option<String>,
}

impl Versions {
    /// The versions selected by [`VARIABLE`]. They apply to every server whose options do not set `bin`.
    pub fn selected() -> Result<Self> {
        let value = std::env::var_os(VARIABLE).unwrap_or_default();
        value.to_string_lossy().parse().with_context(|| format!("read {VARIABLE}"))
    }

    /// The directory of PostgreSQL's programs.
    pub fn postgres_bin(&self) -> Result<PathBuf> {
        match self.postgres {
            Some(major) => postgres(major),
            None => default_postgres().ok_or_else(|| lacks_server("PostgreSQL")),
        }
    }

    /// PATH with [`Self::postgres_bin`] at its end, so that a script finds `psql` even after a private installation.
    pub fn search_path(&self) -> Option<OsString> {
        std::env::join_paths(binaries::path().chain(self.postgres_bin().ok())).ok()
    }

    /// Whether one of the servers comes from Debian unstable.
    pub(crate) fn has_unstable(&self) -> bool {
        self.postgres == Some(NEXT_POSTGRES) || self.rabbitmq.as_deref() == Some(NEXT_RABBITMQ)
    }

    /// The directory of RabbitMQ's scripts.
    pub fn rabbitmq_bin(&self) -> Result<PathBuf> {
        match &self.rabbitmq {
            Some(version) => rabbitmq(version),
            None => default_rabbitmq().ok_or_else(|| lacks_server("RabbitMQ")),
        }
    }
}

impl FromStr for Versions {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let mut versions = Self::default();
        let is_number = |text: &str| text.parse::<u32>().is_ok();
        for item in text.split(',') {
            match item.split_once('=') {
                None if matches!(item, "" | "system") => {}
                None if item == "current" => {
                    versions.postgres = Some(CURRENT_POSTGRES);
                    versions.rabbitmq = Some(CURRENT_RABBITMQ.to_owned());
                }
                None if item == "next" => {
                    versions.postgres = Some(NEXT_POSTGRES);
                    versions.rabbitmq = Some(NEXT_RABBITMQ.to_owned());
                }
                Some(("postgres", major)) if is_number(major) => versions.postgres = Some(major.parse()?),
                Some(("rabbitmq", version)) if version.split('.').all(is_number) => {
                    versions.rabbitmq = Some(version.to_owned());
                }
                _ => bail!(
                    "expected `system`, `current`, `next` or a list like `postgres=17,rabbitmq=4.2`, found {item:?}"
                ),
            }
        }
        Ok(versions)
    }
}

/// The `bin` directory of a PostgreSQL major version. Blocks to install it if necessary.
pub fn postgres(major: u32) -> Result<PathBuf> {
    let system = PathBuf::from(format!("/usr/lib/postgresql/{major}/bin"));
    if system.join("postgres").is_file() {
        return Ok(system);
    }
    if major == NEXT_POSTGRES {
        return unstable::postgres(major);
    }
    Ok(conda::environment(&postgres_spec(major))?.join("bin"))
}

/// The script directory of a RabbitMQ version. Blocks to install it if necessary.
pub fn rabbitmq(version: &str) -> Result<PathBuf> {
    if version == NEXT_RABBITMQ {
        return unstable::rabbitmq(version);
    }
    Ok(conda::environment(&rabbitmq_spec(version))?.join(CONDA_RABBITMQ))
}

/// The system's PostgreSQL, or else the one that [`crate::servers`] has installed privately.
pub(crate) fn default_postgres() -> Option<PathBuf> {
    binaries::postgres().or_else(|| {
        conda::existing(&postgres_spec(CURRENT_POSTGRES))
            .map(|folder| folder.join("bin"))
            .or_else(|| Some(distribution::existing()?.postgres))
            .filter(|_| !is_installable(POSTGRES_PACKAGE))
    })
}

/// The system's RabbitMQ, or else the one that [`crate::servers`] has installed privately.
pub(crate) fn default_rabbitmq() -> Option<PathBuf> {
    binaries::rabbitmq().filter(|bin| binaries::erlang_program(bin, "epmd").is_some()).or_else(|| {
        conda::existing(&rabbitmq_spec(CURRENT_RABBITMQ))
            .map(|folder| folder.join(CONDA_RABBITMQ))
            .or_else(|| Some(distribution::existing()?.rabbitmq))
            .filter(|_| !is_installable(RABBITMQ_PACKAGE))
    })
}

/// Whether [`crate::servers`] would install this system package. A private server must not take its place, or the default
/// version would depend on whether a command with `--servers current` has run before.
fn is_installable(package: &str) -> bool {
    apt::usable() && !apt::is_installed(package)
}

fn postgres_spec(major: u32) -> String {
    format!("postgresql={major}")
}

fn rabbitmq_spec(version: &str) -> String {
    format!("rabbitmq-server={version}")
}

fn lacks_server(name: &str) -> Error {
    lack::error(&format!("the programs for a private {name} server (see `cargo xtask install`)"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_presets_and_lists() {
        let parse = |text: &str| text.parse::<Versions>().unwrap();
        assert_eq!(parse("system"), parse(""));
        assert_eq!(parse("current"), parse("postgres=18,rabbitmq=4.2"));
        assert_eq!(parse("next"), parse("postgres=19,rabbitmq=4.3"));
        assert_eq!(parse("postgres=14"), Versions { postgres: Some(14), rabbitmq: None });
    }

    #[test]
    fn rejects_unknown_names_and_malformed_versions() {
        for text in ["latest", "18", "mysql=8", "postgres=", "postgres=17.2", "rabbitmq=4.", "rabbitmq=x"] {
            assert!(text.parse::<Versions>().is_err(), "{text}");
        }
    }
}
