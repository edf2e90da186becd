//! Finds or installs the servers and tools that tests need.
//!
//! Default servers come from the system's packages, with Docker Compose as a fallback. Specific versions come
//! from conda-forge, and the newest ones from Debian unstable.

mod apt;
pub(crate) mod binaries;
mod cache;
mod conda;
pub mod interactive;
pub mod languages;
pub(crate) mod lock;
mod unstable;
pub mod versions;

use std::path::PathBuf;

use anyhow::{Result, bail, ensure};

use crate::servers::compose;
use crate::tools::{browser, exporter};
use versions::Versions;

pub use conda::{FIRST_TIER, environment as conda};
pub use versions::{postgres, rabbitmq};

/// Where servers come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Servers {
    /// Programs installed on this machine.
    Installed,
    /// One shared pair in Docker Compose. Fault tests cannot run.
    Compose,
}

/// Makes the selected servers available. `agree` must approve the commands that install system packages.
pub fn servers(agree: impl FnOnce(&[String]) -> Result<bool>) -> Result<Servers> {
    let versions = Versions::selected()?;
    if apt::usable() {
        packages(|| missing_servers(&versions), agree)?;
    }
    let missing = missing_servers(&versions);
    if missing.is_empty() {
        versions.postgres_bin()?;
        versions.rabbitmq_bin()?;
        return Ok(Servers::Installed);
    }
    if versions == Versions::default() && compose::usable() {
        return Ok(Servers::Compose);
    }
    bail!(
        "find PostgreSQL 14 or later and RabbitMQ 3.10 or later. Install them (on Debian or Ubuntu: `sudo apt-get \
         install {}`), or start Docker, or install micromamba and pass `--servers current`",
        missing.join(" ")
    );
}

/// Installs those of the given Debian packages that are not installed yet. This call blocks.
pub fn apt(names: &[&str]) -> Result<()> {
    let missing: Vec<_> = names.iter().copied().filter(|name| !apt::is_installed(name)).collect();
    if missing.is_empty() {
        return Ok(());
    }
    ensure!(apt::usable(), "find required packages: run `sudo apt-get install {}`", missing.join(" "));
    apt::install(&missing)
}

/// Like [`servers`], and also installs pgbouncer, libfaketime, Prometheus, Chromium, Python and Node.js.
///
/// Without apt these tools are left out, and only the tests that need them fail.
pub fn servers_and_languages(agree: impl FnOnce(&[String]) -> Result<bool>) -> Result<Servers> {
    if !apt::usable() {
        return servers(agree);
    }
    let versions = Versions::selected()?;
    packages(
        || [missing_servers(&versions), missing_tools(), browser::missing(), languages::missing()].concat(),
        agree,
    )?;
    servers(|_| Ok(true))
}

/// Installs the servers, Prometheus and its PostgreSQL exporter.
pub fn servers_and_prometheus(agree: impl FnOnce(&[String]) -> Result<bool>) -> Result<()> {
    let versions = Versions::selected()?;
    let all = || missing_servers(&versions).into_iter().chain(prometheus()).collect::<Vec<_>>();
    if !all().is_empty() && !apt::usable() {
        bail!("find {} on PATH: as root on Debian or Ubuntu this command installs them", all().join(" and "));
    }
    packages(all, agree)
}

/// Installs the packages that `missing` lists, then checks that it lists none.
fn packages(
    missing: impl Fn() -> Vec<&'static str>,
    agree: impl FnOnce(&[String]) -> Result<bool>,
) -> Result<()> {
    let packages = missing();
    if packages.is_empty() {
        return Ok(());
    }
    if !agree(&apt::command_lines(&packages))? {
        bail!("install {}: the installation was declined", packages.join(" and "));
    }
    apt::install(&packages)?;
    let still = missing();
    if !still.is_empty() {
        bail!("find {}, though the packages were installed", still.join(" and "));
    }
    Ok(())
}

/// The Debian packages of the system servers that `versions` needs and that are not installed.
fn missing_servers(versions: &Versions) -> Vec<&'static str> {
    let mut packages = Vec::new();
    if versions.postgres.is_none() && binaries::postgres().is_none() {
        packages.push("postgresql");
    }
    let epmd = binaries::rabbitmq().and_then(|bin| binaries::erlang_program(&bin, "epmd"));
    if versions.rabbitmq.is_none() && epmd.is_none() {
        packages.push("rabbitmq-server");
    }
    packages
}

fn missing_tools() -> Vec<&'static str> {
    let tools = [("pgbouncer", binaries::pgbouncer as fn() -> _), ("libfaketime", binaries::faketime)];
    let tools = tools.into_iter().filter(|(_, find)| find().is_none()).map(|(name, _)| name);
    tools.chain(prometheus()).collect()
}

/// The missing packages of Prometheus and its PostgreSQL exporter.
fn prometheus() -> impl Iterator<Item = &'static str> {
    let server = (!["prometheus", "promtool"].into_iter().all(binaries::on_path)).then_some("prometheus");
    server.into_iter().chain((!binaries::on_path(exporter::PROGRAM)).then_some(exporter::PROGRAM))
}

/// The path of libfaketime, for `LD_PRELOAD`.
pub fn faketime() -> Option<PathBuf> {
    binaries::faketime()
}

/// Shorthand for [`postgres`] with version 14.
pub fn postgres_14() -> Result<PathBuf> {
    postgres(14)
}

/// Shorthand for [`postgres`] with version 18.
pub fn postgres_18() -> Result<PathBuf> {
    postgres(18)
}
