//! `--against debezium`: compares messages and throughput with the Debezium engine and its outbox event
//! router.
//!
//! Both programs read the same table, each through its own slot and publication.

mod difference;
mod messages;
mod speed;

use anyhow::{Context as _, Result};
use testenv::{Debezium, Sql};

use super::env::BenchEnv;
use super::table;

/// The basic outbox table of Debezium's documentation.
const TABLE: &str =
    "create table public.outbox (id uuid not null primary key, aggregatetype varchar(255) not null,
    aggregateid varchar(255) not null, type varchar(255) not null, payload jsonb);
    create publication debezium for table public.outbox";

/// Runs the comparison. Without Java or Maven, prints a notice and measures only the relay.
pub(super) async fn debezium(env: &BenchEnv, events: u32, runs: u32) -> Result<()> {
    let missing = Debezium::missing();
    let debezium = if missing.is_empty() {
        let built = tokio::task::spawn_blocking(Debezium::build).await.context("wait for Maven")?;
        Some(built.context("build Debezium's program")?)
    } else {
        println!(
            "\nwithout Debezium: {} not on PATH (a JDK, 17 or later, and Maven); the relay alone is measured",
            missing.join(", ")
        );
        None
    };
    if let Some(debezium) = &debezium {
        let sql = database(env, "messages").await?;
        messages::compare(env, debezium, &sql, "messages").await?;
        env.remove("messages").await?;
    }
    let sql = database(env, "speed").await?;
    let comparison = speed::Comparison { env, debezium: debezium.as_ref(), sql, database: "speed", events };
    println!("\n{comparison}");
    let (relay, other) = comparison.run(runs).await?;
    table::print_comparison(&relay, &other);
    env.remove("speed").await
}

async fn database(env: &BenchEnv, name: &str) -> Result<Sql> {
    let sql = env.database(name).await?;
    sql.batch_execute(TABLE).await.context("create the outbox table")?;
    Ok(sql)
}
