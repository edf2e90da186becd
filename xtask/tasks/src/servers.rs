//! `cargo xtask servers`: keeps one pair of servers running, so that test runs do not have to start their own.

use anyhow::{Context as _, Result};
use testenv::process::{Account, WorkDir};
use testenv::{Pair, pair};

pub(crate) async fn run() -> Result<()> {
    let servers = Pair::for_sharing().await?;
    let work_dir = WorkDir::create("servers", Account::current())?;
    let addresses = work_dir.folder().join("addresses.json");
    servers.addresses().write(&addresses)?;
    println!("export {}={}", pair::SHARED, shlex::try_quote(&addresses.to_string_lossy())?);
    eprintln!("Run that line in the shell in which you run the tests. Press Ctrl-C to stop the servers.");
    tokio::signal::ctrl_c().await.context("wait for Ctrl-C")
}
