//! `--against debezium`: compares messages and throughput with the Debezium engine and its outbox event
//! router.
//!
//! Debezium reads the table of its own documentation. For the comparison of messages, the relay reads it too.

mod difference;
mod messages;
mod speed;

use anyhow::{Context as _, Result};
use testenv::{Debezium, Sql, Worker};

use super::backlog::Case;
use super::env::BenchEnv;
use super::throughput::Reading;

/// The basic outbox table of Debezium's documentation.
const TABLE: &str =
    "create table public.outbox (id uuid not null primary key, aggregatetype varchar(255) not null,
    aggregateid varchar(255) not null, type varchar(255) not null, payload jsonb);
    create publication debezium for table public.outbox";

/// The engine and its results so far.
pub(super) struct Comparison {
    debezium: Debezium,
    measured: Vec<(Case, u32, Vec<Reading>)>,
}

impl Comparison {
    /// Builds the engine. Without Java or Maven, prints a notice and returns `None`.
    pub(super) async fn prepare() -> Result<Option<Self>> {
        let missing = Debezium::missing().join(", ");
        if !missing.is_empty() {
            println!("\nDebezium is not measured: {missing} not on PATH (a JDK, 25 or later, and Maven)");
            return Ok(None);
        }
        let built = tokio::task::spawn_blocking(Debezium::build).await.context("wait for Maven")?;
        Ok(Some(Self { debezium: built.context("build Debezium's program")?, measured: Vec::new() }))
    }

    pub(super) async fn messages(&self, env: &BenchEnv) -> Result<()> {
        let sql = database(env, "messages").await?;
        messages::compare(env, &self.debezium, &sql, "messages").await?;
        env.remove("messages").await
    }

    /// Creates Debezium's table and a slot that is named like the database, and starts an engine.
    pub(super) async fn start_engine(&self, env: &BenchEnv, sql: &Sql, database: &str) -> Result<Worker> {
        sql.batch_execute(TABLE).await.context("create the outbox table")?;
        speed::create_slot(sql, database).await?;
        let engine = speed::start(env, &self.debezium, database, database)?;
        env.walsender(sql, database).await?;
        Ok(engine)
    }

    /// Measures throughput. Cases that differ only in the relay's settings share one measurement.
    pub(super) async fn speed(&mut self, env: &BenchEnv, case: Case, runs: u32) -> Result<Vec<Reading>> {
        let case = Case { per_key: Some(1), ..case };
        let known = self.measured.iter().find(|(other, rtt_ms, _)| (*other, *rtt_ms) == (case, env.rtt_ms()));
        if let Some((.., readings)) = known {
            return Ok(readings.clone());
        }
        let sql = database(env, speed::DATABASE).await?;
        let readings = speed::drain(env, &self.debezium, &sql, &case, runs).await?;
        env.remove(speed::DATABASE).await?;
        self.measured.push((case, env.rtt_ms(), readings.clone()));
        Ok(readings)
    }
}

async fn database(env: &BenchEnv, name: &str) -> Result<Sql> {
    let sql = env.database(name).await?;
    sql.batch_execute(TABLE).await.context("create the outbox table")?;
    Ok(sql)
}
