//! Compatibility with earlier releases.
//!
//! Each folder in `tests/releases` was recorded from one release's binary: its example configuration, and a
//! dump of the database that [`scenario`] left behind. Releases that can poll also have
//! a polling database and the values of their Helm chart. The dumps of releases that can schedule events also hold
//! the events of [`waiting`], since 0.3.0 timers, and since 0.4.0 an erasure and [`deferred`] messages.
//! Beside the folders, two lists have the public interfaces of all releases, and are only ever added to.
//! A third file has the function bodies that the [`dumps`] share, and a fourth has the latest release's [`sql_versions`].
//! `.github/CONTRIBUTING.md` explains how to record another.

mod deferred;
mod dumps;
mod extended;
mod interface;
mod owners;
mod record;
mod scenario;
mod sql_versions;
mod statements;
mod waiting;

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use testenv::Scope;

use crate::support::TestEnv;
use interface::Interface;

const RELEASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/releases");

fn releases() -> Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(RELEASES)?.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    let folders: Vec<_> = entries.into_iter().filter(|entry| entry.is_dir()).collect();
    ensure!(folders.len() >= 2, "recorded releases are missing: {folders:?}");
    Ok(folders)
}

/// The releases whose recording includes `file`.
pub(crate) fn releases_with(file: &str) -> Result<Vec<PathBuf>> {
    let folders: Vec<_> = releases()?.into_iter().filter(|release| release.join(file).exists()).collect();
    ensure!(!folders.is_empty(), "no recorded release has {file}");
    Ok(folders)
}

fn expect_entries(list: &str, current: &Interface) -> Result<()> {
    let recorded = std::fs::read_to_string(Path::new(RELEASES).join(list))?;
    let missing: Vec<&str> = recorded.lines().filter(|entry| !current.0.contains(*entry)).collect();
    ensure!(missing.is_empty(), "{list} has entries that are gone: {missing:#?}");
    Ok(())
}

#[tokio::test]
async fn no_released_interface_entry_has_disappeared() -> Result<()> {
    record::if_requested().await?;
    let env = TestEnv::uninitialized(Scope::shared("interface").await?).await?;
    let mut current = scenario::run(&env).await?;
    scenario::use_partitions(&env, &env.admin.expect(&["sql", "outbox_partitioned"]).await?, &mut current)
        .await?;
    current.add_chart_values(include_str!("../../../dist/helm/postrider/values.schema.json"))?;
    expect_entries("interface.txt", &current)
}
