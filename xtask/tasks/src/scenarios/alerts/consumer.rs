//! Runs an inbox consumer and a PostgreSQL exporter for Prometheus to scrape.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use testenv::consumer::{Queue, QueueKind};
use testenv::{Exporter, Prometheus, TestEnv, eventually};
use tokio::process::{Child, Command};
use xtask::workspace;

const LIMIT: Duration = Duration::from_secs(60);
const QUERIES: &str = "crates/postrider/dist/prometheus/inbox.queries.yml";

/// The consumer and the exporter. Both are killed on drop.
pub(super) struct Watched {
    _consumer: Child,
    _exporter: Exporter,
}

/// Builds the inbox example that serves metrics.
pub(super) fn build(root: &Path) -> Result<PathBuf> {
    let mut cargo = workspace::cargo();
    cargo.args([
        "build",
        "--quiet",
        "--all-features",
        "--package",
        "postrider-inbox",
        "--example",
        "watched",
    ]);
    ensure!(cargo.current_dir(root).status().context("start cargo")?.success(), "build the consumer");
    let own = std::env::current_exe().context("find this program")?;
    let example = own.parent().context("find this program's folder")?.join("examples/watched");
    ensure!(example.is_file(), "find the consumer at {}", example.display());
    Ok(example)
}

impl Watched {
    /// Starts both on the relay's database and waits until the consumer has handled some events.
    pub(super) async fn start(
        root: &Path,
        example: &Path,
        env: &TestEnv,
        prometheus: &Prometheus,
    ) -> Result<Self> {
        env.admin.expect(&["init", "--inbox"]).await?;
        let (broker, queue) = (env.scope.amqp_url(), env.scope.named("reports"));
        Queue::bound(&broker, &queue, QueueKind::Quorum, env.name()).await?;
        let consumer = Command::new(example)
            .args([&env.scope.admin_url(), &broker, &queue, &prometheus.target(2)])
            // The consumer exits when its stdin closes.
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .context("start the consumer")?;
        let queries = root.join(QUERIES);
        let exporter = Exporter::start(&env.scope.admin_url(), &queries, &prometheus.target(3))?;
        let sql = env.sql().await?;
        eventually("the consumer to handle events", LIMIT, async || {
            let handled = sql.query_one("select count(*) > 100 from postrider.inbox", &[]).await?;
            Ok(handled.get::<_, bool>(0).then_some(()))
        })
        .await?;
        Ok(Self { _consumer: consumer, _exporter: exporter })
    }
}
