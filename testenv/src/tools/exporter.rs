//! Runs `postgres_exporter`, which serves the results of SQL queries as Prometheus metrics.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::install::EXPORTER;
use crate::process::{Account, Daemon, WorkDir};

/// A running exporter.
#[derive(Debug)]
pub struct Exporter {
    _daemon: Daemon,
}

impl Exporter {
    /// Serves metrics on `listen` for the database at `url`, using only the queries in the given file.
    pub fn start(url: &str, queries: &Path, listen: &str) -> Result<Self> {
        let work_dir = WorkDir::create("exporter", Account::find("prometheus")?)?;
        let text = std::fs::read_to_string(queries).with_context(|| format!("read {}", queries.display()))?;
        let queries = work_dir.write("queries.yml", &text)?;
        let mut command = Command::new(EXPORTER);
        command
            .args(["--disable-default-metrics", "--disable-settings-metrics"])
            // This collector measures the files of every database at each scrape.
            .arg("--no-collector.database")
            .arg(format!("--extend.query-path={}", queries.display()))
            .arg(format!("--web.listen-address={listen}"))
            .env("DATA_SOURCE_NAME", format!("{url}?sslmode=disable"));
        Ok(Self { _daemon: Daemon::start(command, work_dir)? })
    }
}
