//! Reads the quarantine table directly.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use serde_json::Value;
use testenv::eventually;
use testenv::oracle::Slot;

use super::env::TestEnv;
use super::process::{LIMIT, expect};

/// A quarantine row as a JSON object, with the body in hexadecimal.
pub(crate) type Row = Value;

impl TestEnv {
    /// The quarantine rows of this test's slot, in WAL order. The order of headers is not preserved.
    pub(crate) async fn rows(&self) -> Result<Vec<Row>> {
        let query = format!(
            "select coalesce(json_agg(r order by commit_lsn, index), '[]')::text from (
               select *, regexp_replace(commit_lsn::text, '/0+(?=.)', '/') || '/' || index as position
               from postrider.quarantine where slot = '{}') r",
            self.name()
        );
        serde_json::from_str(&self.text(&query).await?).context("read the quarantine")
    }

    /// Waits until the quarantine rows satisfy `condition`.
    pub(crate) async fn wait_rows(&self, what: &str, condition: impl Fn(&[Row]) -> bool) -> Result<Vec<Row>> {
        let mut last = Vec::new();
        let waited = eventually(what, LIMIT, async || {
            last = self.rows().await?;
            Ok(condition(&last).then_some(()))
        });
        waited.await.with_context(|| format!("the rows: {}", summary(&last)))?;
        Ok(last)
    }

    /// Waits until the rows match the `(aggregate, state)` pairs exactly and in order.
    pub(crate) async fn wait_states(&self, expected: &[(&str, &str)]) -> Result<Vec<Row>> {
        self.wait_rows(&format!("the rows {expected:?}"), |rows| states(rows) == expected).await
    }

    /// Runs `postrider quarantine retry` and expects it to succeed.
    pub(crate) async fn retry(&self, args: &str) -> Result<()> {
        expect(&self.admin, &format!("quarantine retry {args}"), 0).await.map(drop)
    }

    /// Waits until every event committed so far is delivered or quarantined, and acknowledged.
    pub(crate) async fn wait_acknowledged(&self) -> Result<Slot> {
        Slot::wait_caught_up(&self.sql, self.name(), LIMIT).await
    }
}

/// Aggregate and state of each row.
pub(crate) fn states(rows: &[Row]) -> Vec<(&str, &str)> {
    rows.iter()
        .map(|row| (row["aggregate_id"].as_str().unwrap_or(""), row["state"].as_str().unwrap_or("")))
        .collect()
}

/// How many rows are in each state.
pub(crate) fn count_states(rows: &[Row]) -> BTreeMap<&str, usize> {
    let mut counts = BTreeMap::new();
    for (_, state) in states(rows) {
        *counts.entry(state).or_default() += 1;
    }
    counts
}

/// Formats rows for a failure message, without their bodies.
fn summary(rows: &[Row]) -> String {
    let line = |row: &Row| {
        ["position", "aggregate_id", "state", "reason", "detail"].map(|key| row[key].to_string()).join(" ")
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}
