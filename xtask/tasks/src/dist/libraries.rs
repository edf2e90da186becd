//! Builds the packages that do not depend on the machine: the inbox libraries and the Helm chart.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use testenv::install;
use xtask::workspace;

use super::{copy, output, run_verbose};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const CLIENTS: &str = "crates/inbox/clients";
/// `postrider-inbox` and the crates that it depends on.
const CRATES: [&str; 3] = ["postrider-amqp", "postrider-credentials", "postrider-inbox"];
/// The files that every package must contain.
const NOTICES: [&str; 3] = ["README.md", "LICENSE-MIT", "LICENSE-APACHE"];

/// Builds all packages into `out`. Their names contain the workspace's version, so a manifest with another
/// version is an error.
pub(super) fn build(root: &Path, target: &Path, out: &Path) -> Result<Vec<PathBuf>> {
    let staging = target.join("dist-libraries");
    stage_clients(root, &staging)?;
    let mut packages = vec![
        wheel(&staging.join("python"), out)?,
        npm_tarball(&staging.join("node"), out)?,
        jar(&staging.join("java"), out)?,
        nuget(&staging.join("csharp"), out)?,
        chart(root, out)?,
    ];
    packages.extend(crates(root, target, out)?);
    packages.iter().try_for_each(|package| check_notices(package))?;
    packages.push(copy(&staging.join("java/pom.xml"), &out.join(format!("postrider-{VERSION}.pom")))?);
    Ok(packages)
}

/// Copies the sources without earlier build output. The copy has files in place of links.
fn stage_clients(root: &Path, staging: &Path) -> Result<()> {
    if staging.exists() {
        fs::remove_dir_all(staging).with_context(|| format!("remove {}", staging.display()))?;
    }
    let clients = root.join(CLIENTS);
    for file in workspace::files(&clients)? {
        let to = staging.join(&file);
        fs::create_dir_all(to.parent().unwrap_or(staging)).context("create a folder for the sources")?;
        copy(&clients.join(file), &to)?;
    }
    Ok(())
}

fn wheel(sources: &Path, out: &Path) -> Result<PathBuf> {
    let mut pip = Command::new("python3");
    run_verbose(
        pip.args(["-m", "pip", "wheel", "--quiet", "--no-deps", "--wheel-dir"]).arg(out).arg(sources),
    )?;
    Ok(out.join(format!("postrider-{VERSION}-py3-none-any.whl")))
}

fn npm_tarball(sources: &Path, out: &Path) -> Result<PathBuf> {
    run_verbose(Command::new("npm").args(["ci", "--no-audit", "--no-fund"]).current_dir(sources))?;
    run_verbose(
        Command::new("npm").args(["pack", "--silent", "--pack-destination"]).arg(out).current_dir(sources),
    )?;
    Ok(out.join(format!("postrider-{VERSION}.tgz")))
}

fn jar(sources: &Path, out: &Path) -> Result<PathBuf> {
    let arguments = ["--quiet", "--batch-mode", "package", "-Dmaven.test.skip=true"];
    run_verbose(Command::new("mvn").args(arguments).current_dir(sources))?;
    let name = format!("postrider-{VERSION}.jar");
    copy(&sources.join("target").join(&name), &out.join(name))
}

fn nuget(sources: &Path, out: &Path) -> Result<PathBuf> {
    let mut dotnet = Command::new(install::conda("dotnet-sdk=8")?.join("lib/dotnet/dotnet"));
    dotnet.envs([
        ("DOTNET_CLI_TELEMETRY_OPTOUT", "1"),
        ("DOTNET_CLI_WORKLOAD_UPDATE_NOTIFY_DISABLE", "true"),
        ("DOTNET_GENERATE_ASPNET_CERTIFICATE", "false"),
        ("DOTNET_SYSTEM_GLOBALIZATION_INVARIANT", "1"),
    ]);
    // The library has no dependencies, so a local folder can replace NuGet as the package source.
    dotnet.args(["pack", "Postrider", "--disable-build-servers", "--source"]).arg(sources);
    run_verbose(dotnet.arg("--output").arg(out).current_dir(sources))?;
    Ok(out.join(format!("Postrider.{VERSION}.nupkg")))
}

fn chart(root: &Path, out: &Path) -> Result<PathBuf> {
    // Helm gives the archive the same name as npm does.
    let folder = out.join("chart");
    let mut helm = Command::new(install::conda("kubernetes-helm=4.2")?.join("bin/helm"));
    helm.args(["package", "crates/postrider/dist/helm/postrider", "--destination"]).arg(&folder);
    run_verbose(helm.current_dir(root))?;
    let chart = copy(
        &folder.join(format!("postrider-{VERSION}.tgz")),
        &out.join(format!("postrider-chart-{VERSION}.tgz")),
    )?;
    fs::remove_dir_all(&folder).with_context(|| format!("remove {}", folder.display()))?;
    Ok(chart)
}

/// Cargo also checks that each crate compiles from its package.
fn crates(root: &Path, target: &Path, out: &Path) -> Result<Vec<PathBuf>> {
    let mut cargo = workspace::cargo();
    cargo
        .args(["package", "--locked", "--allow-dirty"])
        .args(CRATES.iter().flat_map(|name| ["--package", name]));
    run_verbose(cargo.current_dir(root))?;
    let files = CRATES.iter().map(|name| format!("{name}-{VERSION}.crate"));
    files.map(|file| copy(&target.join("package").join(&file), &out.join(file))).collect()
}

fn check_notices(package: &Path) -> Result<()> {
    let is_tar = package.extension().is_some_and(|ending| ending == "tgz" || ending == "crate");
    let mut list = if is_tar { Command::new("tar") } else { Command::new("jar") };
    let names = output(list.arg("-tf").arg(package))?;
    let names = String::from_utf8_lossy(&names);
    // A wheel has its README inside the file METADATA.
    let is_wheel = package.extension().is_some_and(|ending| ending == "whl");
    for notice in NOTICES.map(|notice| if is_wheel && notice == "README.md" { "METADATA" } else { notice }) {
        ensure!(names.lines().any(|name| name.ends_with(notice)), "find {notice} in {}", package.display());
    }
    Ok(())
}
