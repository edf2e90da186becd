//! Nothing is outstanding, so the slot follows the server's log (P7), whoever writes it.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use testenv::Sql;
use tokio_postgres::types::PgLsn;

use crate::support::{Options, run_scenario};

const BYTES: u64 = 300_000_000;

/// Writes rows of a megabyte that no publication covers; returns how much log that was.
async fn fill(sql: &Sql) -> Result<u64> {
    let end = async || -> Result<u64> {
        let lsn: PgLsn = sql.query_one("select pg_current_wal_flush_lsn()", &[]).await?.get(0);
        Ok(lsn.into())
    };
    let began = end().await?;
    sql.batch_execute(
        "create table filler (text text);
         alter table filler alter column text set storage external;
         insert into filler select repeat('x', 1000000) from generate_series(1, 300);",
    )
    .await
    .context("fill a table")?;
    Ok(end().await? - began)
}

#[tokio::test]
async fn an_idle_slot_follows_what_others_write() -> Result<()> {
    run_scenario("P7", Options::default(), async |scenario| {
        scenario.start_relay().await?;
        scenario.wait_acknowledged().await?;
        let other = scenario.rig.scope.named("other");
        scenario.servers.postgres.create_database(&other).await?;
        for (what, sql) in [
            ("another table", scenario.rig.sql().await?),
            ("another database", scenario.servers.postgres.connect(&other).await?),
        ] {
            let written = fill(&sql).await?;
            ensure!(written >= BYTES, "write {BYTES} bytes of log: only {written}");
            let began = Instant::now();
            scenario.wait_acknowledged().await?;
            println!("{what}: {written} bytes of log, followed after {:.1?}", began.elapsed());
        }
        // A row behind might crash the server, and would have to wait until all of it is recovered.
        scenario.rig.sql().await?.batch_execute("checkpoint").await?;
        scenario.start_writer();
        scenario.verify().await.map(drop)
    })
    .await
}
