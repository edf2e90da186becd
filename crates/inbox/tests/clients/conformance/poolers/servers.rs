//! Runs a client behind each pooler, and checks where its statements have gone.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use testenv::tools::pgpool::Pgpool;
use testenv::{Addresses, LIMIT, Pooler, Postgres, PostgresOptions, Sql, eventually};
use tokio::time::sleep;
use tokio_postgres::types::Type;

use crate::env::{PASSWORD, TestEnv, shared_servers};

/// Pgpool-II then balances every query that does not call a function of the application, even after a write.
const BALANCING: &str =
    "write_function_list = 'nextval,setval,handle,serve_request'\ndisable_load_balance_on_write = 'off'";

/// Each query of the libraries contains one of these.
const LIBRARY_QUERIES: [&str; 5] =
    ["postrider.", "pg_xact_status", "pg_advisory", "pg_locks", "NO LOAD BALANCE"];

/// Runs `client` with the port of a pgbouncer that it shares with a busy neighbour.
///
/// The neighbour leaves an `INSERT` as the unnamed statement of each server connection. A client that prepares and
/// executes outside a transaction runs that `INSERT` with its own parameter, or fails.
pub(super) async fn beside_a_neighbour(client: impl AsyncFn(&TestEnv, u16) -> Result<()>) -> Result<()> {
    let env = TestEnv::new().await?;
    env.execute("create table notes (author text); grant all on notes to ROLE").await?;
    let pooler =
        Pooler::start(env.scope.addresses().postgres_port, &env.role, PASSWORD, "extra_float_digits").await?;
    let neighbour = Sql::connect(&env.database_url_at(pooler.port())).await?;
    let is_finished = Cell::new(false);
    let run_client = async {
        let result = client(&env, pooler.port()).await;
        is_finished.set(true);
        result
    };
    let write_notes = async {
        let mut count = 0;
        while !is_finished.get() {
            neighbour
                .query_typed("insert into notes values ($1) returning author", &[(&"neighbour", Type::TEXT)])
                .await?;
            count += 1;
            sleep(Duration::from_millis(5)).await;
        }
        anyhow::Ok(count)
    };
    let (written, result) = tokio::join!(write_notes, run_client);
    let written = written.context("write a note of the neighbour")?;
    let notes = env.text("select count(*) || ' by ' || string_agg(distinct author, ', ') from notes").await?;
    ensure!(
        notes == format!("{written} by neighbour"),
        "the neighbour has written {written} notes, but finds {notes}"
    );
    result.context("behind PgBouncer")
}

/// A primary, and a streaming standby that logs every statement.
pub(super) struct Cluster {
    standby: Postgres,
    primary: Postgres,
}

impl Cluster {
    pub(super) async fn start() -> Result<Self> {
        let primary = Postgres::start(PostgresOptions::for_sharing()).await?;
        let mut standby = primary.base_backup().await?;
        standby.write("data/standby.signal", "")?;
        standby.configure(&[
            ("primary_conninfo", primary.socket("postgres").as_str()),
            ("log_statement", "all"),
            ("log_line_prefix", "%u "),
        ])?;
        standby.start_again().await?;
        Ok(Self { standby, primary })
    }

    /// Runs `client` with the port of a Pgpool-II that prefers the standby.
    pub(super) async fn behind_pgpool(
        &self,
        client: impl AsyncFn(&TestEnv, u16) -> Result<()>,
    ) -> Result<()> {
        let servers = Addresses { postgres_port: self.primary.port(), ..shared_servers().await? };
        let env = TestEnv::at(servers, &[]).await?;
        let on_standby = env.database_url_at(self.standby.port());
        eventually("the role on the standby", LIMIT, async || Ok(Sql::connect(&on_standby).await.ok()))
            .await?;
        let pgpool = Pgpool::with_settings(&self.primary, &self.standby, BALANCING).await?;
        Sql::connect(&env.database_url_at(pgpool.port())).await?.batch_execute("select 'balanced'").await?;

        let result = client(&env, pgpool.port()).await;
        // An entry continues on lines that begin with a tab.
        let (log, prefix) = (self.standby.log().replace("\n\t", " "), format!("{} ", env.role));
        let mut entries = log.lines().filter(|entry| entry.starts_with(&prefix));
        ensure!(entries.any(|entry| entry.contains("'balanced'")), "Pgpool-II does not use the standby");
        let stray = entries
            .find(|entry| entry.contains("ERROR") || LIBRARY_QUERIES.iter().any(|part| entry.contains(part)));
        ensure!(
            stray.is_none(),
            "a statement has reached the standby: {stray:?}, with the result {result:?}"
        );
        result.context("behind Pgpool-II")
    }
}
