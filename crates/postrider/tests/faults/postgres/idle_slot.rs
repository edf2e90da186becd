//! With no outstanding events, the slot keeps up with WAL from other tables and databases.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use testenv::Sql;
use tokio_postgres::types::PgLsn;

use crate::support::{Options, run_scenario};

const BYTES: u64 = 300_000_000;

/// Fills an unpublished table and returns the number of WAL bytes written.
async fn fill(sql: &Sql) -> Result<u64> {
    let end = async || -> Result<u64> {
        let lsn: PgLsn = sql.query_one("select pg_current_wal_flush_lsn()", &[]).await?.get(0);
        Ok(lsn.into())
    };
    let started = end().await?;
    sql.batch_execute(
        "create table filler (text text);
         alter table filler alter column text set storage external;
         insert into filler select repeat('x', 1000000) from generate_series(1, 300);",
    )
    .await
    .context("fill a table")?;
    Ok(end().await? - started)
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn idle_slot_does_not_retain_unrelated_wal() -> Result<()> {
        run_scenario("idle slot", Options::default(), async |scenario| {
            scenario.start_relay().await?;
            scenario.wait_acknowledged().await?;
            let other = scenario.env.scope.named("other");
            scenario.servers.postgres.create_database(&other).await?;
            for (what, sql) in [
                ("another table", scenario.env.sql().await?),
                ("another database", scenario.servers.postgres.connect(&other).await?),
            ] {
                let written = fill(&sql).await?;
                ensure!(written >= BYTES, "expected {BYTES} bytes of WAL, wrote {written}");
                let started = Instant::now();
                scenario.wait_acknowledged().await?;
                println!("{what}: {written} bytes of log, followed after {:.1?}", started.elapsed());
            }
            // A later test may crash this server. The checkpoint keeps its recovery short.
            scenario.env.sql().await?.batch_execute("checkpoint").await?;
            scenario.start_writer();
            scenario.verify().await.map(drop)
        })
        .await
    }
}
