//! Records a release's fixtures.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use testenv::Scope;

use super::{RECORDED_NAME, scenario};
use crate::support::TestEnv;

/// Records the Git revision `RECORD_RELEASE` from its binary `RECORD_BINARY`, if those variables are set.
pub(super) async fn if_requested() -> Result<()> {
    let Ok(revision) = std::env::var("RECORD_RELEASE") else { return Ok(()) };
    let binary = std::env::var("RECORD_BINARY").context("read RECORD_BINARY")?;
    let mut env = TestEnv::uninitialized(Scope::shared("record").await?).await?;
    env.base = testenv::TestEnv::without_objects(env.scope.clone(), binary, env.queue.clone());
    let mut interface = scenario::run(&env).await?;
    let sql_file = |name| stdout(Command::new("git").arg("show").arg(format!("{revision}:sql/{name}.sql")));
    env.execute(&sql_file("roles")?).await?;
    let dump = stdout(Command::new("pg_dump").args(["--no-owner", "--inserts"]).arg(env.scope.admin_url()))?;
    // Keep only what defines the database: no comments, psql commands or version-specific settings.
    let is_noise = |line: &str| {
        ["--", "\\", "SET ", "SELECT pg_catalog.set_config"].iter().any(|start| line.starts_with(start))
    };
    let lines: Vec<&str> = dump.lines().filter(|line| !line.is_empty() && !is_noise(line)).collect();
    if let Ok(partitioned) = sql_file("outbox_partitioned") {
        scenario::use_partitions(&env, &partitioned, &mut interface).await?;
    }

    // Cargo runs tests in the folder of their package.
    let folder = Path::new("tests/releases").join(&revision);
    std::fs::create_dir_all(&folder)?;
    std::fs::write(folder.join("database.dump"), lines.join("\n").replace(env.name(), RECORDED_NAME) + "\n")?;
    std::fs::write(folder.join("interface.txt"), Vec::from_iter(interface.0).join("\n") + "\n")?;
    let example = env.admin.expect(&["config", "--example"]).await?;
    let settings = example.split_inclusive('\n').filter(|line| !line.starts_with(['#', '\n']));
    Ok(std::fs::write(folder.join("postrider.toml"), settings.collect::<String>())?)
}

fn stdout(command: &mut Command) -> Result<String> {
    let output = command.output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}
