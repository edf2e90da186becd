//! Finds or installs the servers and tools that the demo and the tests need.
//!
//! `cargo xtask` does this before it starts a long build, so this crate must compile quickly. Tests know it as
//! `testenv::install`.
//!
//! [`servers`] lists where the default servers come from. Specific versions come from conda-forge, and the newest ones
//! from Debian unstable.
//!
//! Only the functions that take an argument `agree` install system packages, and only xtask calls them.

mod advice;
mod apt;
pub mod binaries;
mod cache;
mod command;
mod conda;
pub mod distribution;
pub mod interactive;
pub mod lack;
pub mod languages;
pub mod lock;
pub mod permission;
mod services;
pub mod temporary;
mod tool;
mod unpack;
mod unstable;
pub mod versions;

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result, bail};

use versions::{CURRENT_POSTGRES, CURRENT_RABBITMQ, Versions};

pub use command::run;
pub use conda::{FIRST_TIER, environment as conda};
pub use tool::Tool;
pub use versions::{postgres, rabbitmq};

/// The name of both the program and the Debian package of Prometheus' PostgreSQL exporter.
pub const EXPORTER: &str = "prometheus-postgres-exporter";
const POSTGRES_PACKAGE: &str = "postgresql";
const RABBITMQ_PACKAGE: &str = "rabbitmq-server";
/// The system packages that the second test tier needs.
const SECOND_TIER: [Tool; 4] = [Tool::RUBY, Tool::PGPOOL, Tool::NETWORK, Tool::PATCHELF];

/// Where servers come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Servers {
    /// Programs installed on this machine.
    Installed,
    /// One shared pair in Docker Compose. Tests that need a private server cannot run.
    Compose,
}

/// Makes the selected servers available, in the first of these ways that the machine allows:
///
/// 1. They are installed already.
/// 2. Root on Debian or Ubuntu installs their packages. `agree` must approve the commands.
/// 3. micromamba installs them privately.
/// 4. The packages of Debian or Ubuntu are unpacked privately.
/// 5. Docker Compose runs them.
pub fn servers(agree: impl FnOnce(&[String]) -> Result<bool>) -> Result<Servers> {
    let versions = Versions::selected()?;
    if apt::usable() {
        packages(|| missing_for_servers(&versions), agree)?;
    }
    let needs_servers = || !missing_servers(&versions).is_empty();
    if needs_servers()
        && binaries::on_path("micromamba")
        && let Err(error) = install_with_micromamba(&missing_servers(&versions))
    {
        eprintln!("warning: failed to {error:#}");
    }
    if needs_servers()
        && apt::exists()
        && let Err(error) = distribution::servers()
    {
        eprintln!("warning: failed to {error:#}");
    }
    available_servers()
}

/// Whether [`servers`] may have to download a server, as opposed to finding it or installing a system package.
fn may_download_servers() -> Result<bool> {
    let versions = Versions::selected()?;
    let has_source = apt::exists() || binaries::on_path("micromamba") || binaries::on_path("docker");
    let lacks_default = !apt::usable() && !missing_servers(&versions).is_empty();
    Ok(versions != Versions::default() || lacks_default && has_source)
}

/// Returns where the selected servers come from after a call of [`servers`].
pub fn available_servers() -> Result<Servers> {
    let versions = Versions::selected()?;
    if missing_servers(&versions).is_empty() {
        versions.postgres_bin()?;
        versions.rabbitmq_bin()?;
        return Ok(Servers::Installed);
    }
    if versions == Versions::default() && has_docker_compose() {
        return Ok(Servers::Compose);
    }
    bail!(
        "find PostgreSQL 14 or later and RabbitMQ 3.10 or later: {}, or install micromamba, or start Docker",
        advice::install_servers()
    );
}

fn install_with_micromamba(missing: &[&str]) -> Result<()> {
    if missing.contains(&POSTGRES_PACKAGE) {
        postgres(CURRENT_POSTGRES)?;
    }
    if missing.contains(&RABBITMQ_PACKAGE) {
        rabbitmq(CURRENT_RABBITMQ)?;
    }
    Ok(())
}

/// Whether Docker Compose is installed and a Docker engine is running.
fn has_docker_compose() -> bool {
    let succeeds = |arguments: &[&str]| command::output(Command::new("docker").args(arguments)).is_ok();
    succeeds(&["compose", "version"]) && succeeds(&["info"])
}

/// Installs the missing ones of `tools` as root on Debian or Ubuntu. A tool that is still missing is an error.
pub fn tools(tools: &[Tool], agree: impl FnOnce(&[String]) -> Result<bool>) -> Result<()> {
    if apt::usable() {
        packages(|| tool::missing(tools), agree)?;
    }
    tools.iter().try_for_each(|tool| tool.require()).context("find a tool")
}

/// Like [`servers`], and also installs the connection poolers, libfaketime, Prometheus, Chromium and Ruby.
///
/// Without apt these tools are left out, and only the tests that need them fail.
pub fn servers_and_languages(agree: impl FnOnce(&[String]) -> Result<bool>) -> Result<Servers> {
    if !apt::usable() {
        return servers(agree);
    }
    let versions = Versions::selected()?;
    let missing = || [missing_for_servers(&versions), missing_tools(), missing_browser()].concat();
    packages(missing, agree)?;
    available_servers()
}

/// Installs the servers, Prometheus and its PostgreSQL exporter.
pub fn servers_and_prometheus(agree: impl FnOnce(&[String]) -> Result<bool>) -> Result<()> {
    let versions = Versions::selected()?;
    let all = || missing_for_servers(&versions).into_iter().chain(prometheus()).collect::<Vec<_>>();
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

/// The Debian packages of the default servers that `versions` needs and that the machine does not have.
fn missing_servers(versions: &Versions) -> Vec<&'static str> {
    let mut packages = Vec::new();
    if versions.postgres.is_none() && versions::default_postgres().is_none() {
        packages.push(POSTGRES_PACKAGE);
    }
    if versions.rabbitmq.is_none() && versions::default_rabbitmq().is_none() {
        packages.push(RABBITMQ_PACKAGE);
    }
    packages
}

/// Like [`missing_servers`], and also the tool that unpacks a server from Debian unstable.
fn missing_for_servers(versions: &Versions) -> Vec<&'static str> {
    let mut packages = missing_servers(versions);
    if versions.has_unstable() {
        packages.extend(tool::missing(&[Tool::PATCHELF]));
    }
    packages
}

/// The Debian packages to install for browser tests. Ubuntu ships Chromium only as a snap, so nothing is
/// installed there.
fn missing_browser() -> Vec<&'static str> {
    let system = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
    if binaries::on_path("chromedriver") || !system.lines().any(|line| line == "ID=debian") {
        return Vec::new();
    }
    vec!["chromium", "chromium-driver"]
}

fn missing_tools() -> Vec<&'static str> {
    let tools = [("pgbouncer", binaries::pgbouncer as fn() -> _), ("libfaketime", binaries::faketime)];
    let tools = tools.into_iter().filter(|(_, find)| find().is_none()).map(|(name, _)| name);
    tools.chain(prometheus()).chain(tool::missing(&SECOND_TIER)).collect()
}

/// The missing packages of Prometheus and its PostgreSQL exporter.
fn prometheus() -> impl Iterator<Item = &'static str> {
    let server = (!["prometheus", "promtool"].into_iter().all(binaries::on_path)).then_some("prometheus");
    server.into_iter().chain((!binaries::on_path(EXPORTER)).then_some(EXPORTER))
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
