//! Runs a short demo as an ordinary user, whose shell and home directory are set up for other work.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};
use testenv::process::{self, Account, WorkDir};
use xtask::workspace;

const DEMO: &str = "xtask-demo";

/// Each of these would stop the demo if the relay or a server obeyed it.
const SETTINGS: [(&str, &str); 6] = [
    ("PGSERVICE", "production"),
    ("PGSSLMODE", "verify-full"),
    ("PGOPTIONS", "-c default_transaction_read_only=on"),
    ("POSTRIDER_CONFIG", "production.toml"),
    ("RABBITMQ_NODE_PORT", "none"),
    ("ERL_FLAGS", "-boot none"),
];

pub(super) fn check(root: &Path) -> Result<()> {
    let mut cargo = workspace::cargo();
    process::run(cargo.args(["build", "--workspace", "--all-features", "--bin", DEMO]).current_dir(root))?;
    let account = Account::find("nobody")?;
    let work_dir = WorkDir::create("user", account)?;
    let home = work_dir.subfolder("my home")?;
    work_dir.subfolder("my home/.postgresql")?;
    work_dir.write("my home/.postgresql/root.crt", "not a certificate")?;
    // The user may be unable to read the checkout.
    let relay = workspace::relay_binary()?;
    for name in [DEMO, "postrider"] {
        fs::copy(relay.with_file_name(name), home.join(name)).with_context(|| format!("copy {name}"))?;
    }
    let mut demo = Command::new(home.join(DEMO));
    demo.args(["demo", "--seconds=2", "--rate=20"]).current_dir(&home).envs(SETTINGS).env("HOME", &home);
    if account.is_other_user() {
        // The user cannot rely on root's private installations, so their place and version do not matter.
        demo.env_remove(testenv::install::versions::VARIABLE);
        demo.env("TMPDIR", work_dir.subfolder("a-path-that-is-too-long-for-a-socket")?);
    }
    account.run(&mut demo);
    process::run(&mut demo)
}
