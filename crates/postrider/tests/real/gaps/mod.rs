//! Maintenance never loses an event silently: whatever the stream may have missed is a recorded gap.

mod automatic;
mod departed;
mod pruning;
mod repair;
mod tables;
mod untrusted_code;
mod versioned;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::support::{RelayProcess, TestEnv, expect};

const PRUNE: &str = "prune --older-than 0s --yes";

const COLUMNS: &str = "(id uuid default gen_random_uuid(), aggregate_type text default 'order',
    aggregate_id text default gen_random_uuid(), event_type text default 'placed', payload json,
    occurred_at timestamptz default now())";

/// An environment whose outbox is `public.o`. In `setup`, `{columns}` is a column list.
async fn with_outbox(test: &str, setup: &str) -> Result<TestEnv> {
    let settings = [("outbox.table", "public.o"), ("postgres.publication", "p")];
    TestEnv::with_tables(test, &setup.replace("{columns}", COLUMNS), &settings).await
}

const PLAIN: &str = "create table o {columns}";
const PARTITIONED: &str = "create table o {columns} partition by list (aggregate_type);
    create table first partition of o for values in ('order')";

/// Inserts a row that the stream misses, and undoes the cause before any check can see it.
const HIDE_ONE: &str =
    "alter publication p drop table o; insert into o default values; alter publication p add table o";

impl TestEnv {
    /// The distinct causes of the gaps that `status` reports.
    pub(crate) async fn gap_causes(&self) -> Result<String> {
        let status: Value = serde_json::from_str(&expect(&self.program, "status --json", 0).await?.0)?;
        let gaps = status["gaps"].as_array().context("read the gaps")?;
        let mut causes: Vec<&str> = gaps.iter().filter_map(|gap| gap["cause"].as_str()).collect();
        causes.dedup();
        Ok(causes.join(" "))
    }

    /// Runs `recover`, which fails once the server's statistics show the rows that the test has deleted. Returns its output.
    pub(crate) async fn recover_after_deletions(&self) -> Result<String> {
        let output = self.admin.output(&["recover"]).await?;
        ensure!(output.code == Some(0) || output.stderr.contains("events may be lost"), "{output}");
        Ok(output.stdout)
    }

    async fn ids_in(&self, table: &str) -> Result<Vec<String>> {
        let rows = self.sql.query(&format!("select id::text from {table} order by 1"), &[]).await?;
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }

    /// Lets a relay pass everything that is committed, and prunes. Gaps stay open.
    async fn catch_up_and_prune(&self) -> Result<()> {
        let mut relay = RelayProcess::start(&self.program.clone().set("recover.auto", "false"))?;
        relay.wait_ready(testenv::LIMIT).await?;
        self.wait_acknowledged().await?;
        expect(&self.admin, PRUNE, 0).await?;
        relay.expect_drain().await
    }

    /// Checks that there is a gap, that `prune` keeps the rows of `table`, and that `recover` sends them.
    pub(crate) async fn expect_repairable_gap(&self, cause: &str, table: &str) -> Result<()> {
        let ids = self.ids_in(table).await?;
        ensure!(!ids.is_empty(), "insert a row into {table}");
        self.catch_up_and_prune().await?;
        assert_eq!(self.gap_causes().await?, cause);
        assert_eq!(self.ids_in(table).await?, ids, "prune keeps the rows");
        expect(&self.admin, "recover", 0).await?;
        self.wait_messages(&ids).await?;
        assert_eq!(self.gap_causes().await?, "");
        Ok(())
    }

    /// Prunes until exactly these rows remain. Open transactions of other tests can delay that.
    pub(crate) async fn prune_until(&self, table: &str, ids: &[String]) -> Result<()> {
        testenv::eventually("prune to delete the delivered rows", testenv::LIMIT, async || {
            expect(&self.admin, PRUNE, 0).await?;
            Ok((self.ids_in(table).await? == ids).then_some(()))
        })
        .await
    }
}
