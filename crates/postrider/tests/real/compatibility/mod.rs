//! Compatibility with earlier releases.
//!
//! `tests/releases/README.md` describes the files that were recorded from each release. A dump has the database that
//! [`scenario`] left behind. The dumps of releases that can schedule events also hold the events of [`waiting`], since 0.3.0
//! timers, and since 0.4.0 an erasure and [`deferred`] messages.

mod deferred;
mod dumps;
mod extended;
mod interface;
mod owners;
mod record;
mod releases;
mod scenario;
mod sql_versions;
mod statements;
mod waiting;

use std::path::Path;

use anyhow::{Result, ensure};
use testenv::Scope;

use crate::support::TestEnv;
use interface::Interface;
use releases::{RELEASES, is_supported, releases};
pub(crate) use releases::{configuration, releases_with};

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
