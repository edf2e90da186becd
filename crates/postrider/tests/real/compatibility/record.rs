//! Records a release's fixtures.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use testenv::Scope;

use super::interface::Interface;
use super::{RELEASES, configuration, dumps, scenario, sql_versions, waiting};
use crate::support::TestEnv;

const CHART: &str = "crates/postrider/dist/helm/postrider";

/// Records the Git revision `RECORD_RELEASE` from its binary `RECORD_BINARY`, if those variables are set.
pub(super) async fn if_requested() -> Result<()> {
    let Ok(revision) = std::env::var("RECORD_RELEASE") else { return Ok(()) };
    let binary = std::env::var("RECORD_BINARY").context("read RECORD_BINARY")?;
    let empty_database = async || {
        // A dump must name the standard roles.
        let mut scope = Scope::shared("record").await?;
        scope.share_roles().await?;
        let mut env = TestEnv::uninitialized(scope).await?;
        env.base = testenv::TestEnv::without_objects(env.scope.clone(), &binary, env.queue.clone());
        anyhow::Ok(env)
    };
    let released = |path: &str| stdout(Command::new("git").arg("show").arg(format!("{revision}:{path}")));
    let version = stdout(Command::new(&binary).arg("--version"))?;
    let folder = Path::new(RELEASES).join(version.split_whitespace().nth(1).context("read the version")?);
    std::fs::create_dir_all(&folder)?;
    let write = |name: &str, text: &str| {
        let earlier = configuration(&folder, name).ok().and_then(|path| std::fs::read_to_string(path).ok());
        if earlier.as_deref() == Some(text) { Ok(()) } else { std::fs::write(folder.join(name), text) }
    };

    let env = empty_database().await?;
    let mut interface = scenario::run(&env).await?;
    let can_schedule = interface.0.contains("command postrider scheduled");
    if can_schedule {
        // The polling scenario observes the same interface.
        waiting::leave(&env, &mut Interface::default()).await?;
    }
    env.execute(&released("sql/roles.sql")?).await?;
    dumps::write(&folder.join("database.dump"), env.name(), &dump(&env)?)?;
    if let Ok(partitioned) = released("sql/outbox_partitioned.sql") {
        scenario::use_partitions(&env, &partitioned, &mut interface).await?;
    }
    write("postrider.toml", &without_comments(&env.admin.expect(&["config", "--example"]).await?))?;
    if let Ok(values) = released(&format!("{CHART}/values.yaml")) {
        write("values.yaml", &without_comments(&values))?;
        let manual = released("docs/helm.md").or_else(|_| released("docs/deployment.md"))?;
        let example = manual.split("```").find_map(|block| block.strip_prefix("yaml\n"));
        write("fleet.yaml", example.context("find the chart's example")?)?;
        interface.add_chart_values(&released(&format!("{CHART}/values.schema.json"))?)?;
    }
    add_entries("interface.txt", &interface.0)?;

    if released("sql/polling.sql").is_ok() {
        let env = empty_database().await?;
        let polling = scenario::run_polling(&env, can_schedule).await?;
        add_entries("polling-interface.txt", &(&polling.0 - &interface.0))?;
        env.execute(&released("sql/roles.sql")?).await?;
        dumps::write(&folder.join("polling.dump"), env.name(), &dump(&env)?)?;
    }
    sql_versions::record(|name| released(&format!("sql/{name}.sql")))
}

/// Adds a release's entries to a list.
fn add_entries(list: &str, entries: &BTreeSet<String>) -> Result<()> {
    let path = Path::new(RELEASES).join(list);
    let mut all: BTreeSet<String> = std::fs::read_to_string(&path)?.lines().map(str::to_owned).collect();
    all.extend(entries.iter().cloned());
    Ok(std::fs::write(path, Vec::from_iter(all).join("\n") + "\n")?)
}

/// Dumps only what defines the database: no comments, psql commands or version-specific settings.
fn dump(env: &TestEnv) -> Result<String> {
    let dump = stdout(Command::new("pg_dump").args(["--no-owner", "--inserts"]).arg(env.scope.admin_url()))?;
    let is_noise = |line: &str| {
        ["--", "\\", "SET ", "SELECT pg_catalog.set_config"].iter().any(|start| line.starts_with(start))
    };
    let lines: Vec<&str> = dump.lines().filter(|line| !line.is_empty() && !is_noise(line)).collect();
    Ok(lines.join("\n") + "\n")
}

fn without_comments(text: &str) -> String {
    text.split_inclusive('\n').filter(|line| !line.trim_start_matches(' ').starts_with(['#', '\n'])).collect()
}

fn stdout(command: &mut Command) -> Result<String> {
    let output = command.output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}
