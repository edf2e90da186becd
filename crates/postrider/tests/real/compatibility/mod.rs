//! Compatibility with earlier releases.
//!
//! Each folder in `tests/releases` was recorded from one release's binary: its public interface, its example
//! configuration, and a dump of the database that [`scenario`] left behind. `docs/upgrading.md` explains how to
//! record another.

mod extended;
mod interface;
mod record;
mod scenario;

use std::path::PathBuf;

use anyhow::{Result, ensure};
use testenv::Scope;

use crate::support::TestEnv;

const RELEASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/releases");

/// Replaces the test's own name for the slot, publication and exchange in a dump.
const RECORDED_NAME: &str = "recorded_shop";

fn releases() -> Result<Vec<PathBuf>> {
    let folders = std::fs::read_dir(RELEASES)?.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    ensure!(folders.len() >= 2, "recorded releases are missing: {folders:?}");
    Ok(folders)
}

#[tokio::test]
async fn no_released_interface_entry_has_disappeared() -> Result<()> {
    record::if_requested().await?;
    let env = TestEnv::uninitialized(Scope::shared("interface").await?).await?;
    let mut current = scenario::run(&env).await?;
    scenario::use_partitions(&env, &env.admin.expect(&["sql", "outbox_partitioned"]).await?, &mut current)
        .await?;
    for release in releases()? {
        let recorded = std::fs::read_to_string(release.join("interface.txt"))?;
        let missing: Vec<&str> = recorded.lines().filter(|entry| !current.0.contains(*entry)).collect();
        ensure!(missing.is_empty(), "{} has entries that are gone: {missing:#?}", release.display());
    }
    Ok(())
}
