//! Sets up a database for polling and writes events that the oracle knows about.

use anyhow::{Context as _, Result};
use testenv::consumer::drain;
use testenv::oracle::judge;
use testenv::writer::{Backlog, Load};
use testenv::{Pooler, Postgres, PostgresOptions, Scope, Source};

use crate::support::{BINARY, RelayProcess, TestEnv, with_shared_broker};

/// Starts a private server without logical replication.
pub(super) async fn stock_server() -> Result<Postgres> {
    let settings = vec![("max_prepared_transactions".to_owned(), "1".to_owned())];
    Postgres::start(PostgresOptions {
        fsync: false,
        settings,
        ..PostgresOptions::for_source(Source::Polling)
    })
    .await
}

/// Concurrent writers that often compete for an aggregate.
pub(super) fn load() -> Load {
    Load { orders: 20, transactions_per_second: Some(60.0), ..Load::default() }
}

/// A statement that writes an event and its ledger row. `exchange` is an SQL expression.
pub(super) fn event(aggregate: &str, seq: u32, exchange: &str) -> String {
    format!(
        "with event as (
             insert into postrider.outbox (aggregate_type, aggregate_id, event_type, aggregate_seq, exchange)
             values ('single', '{aggregate}', 'placed', {seq}, {exchange})
             returning id, aggregate_type, aggregate_id, aggregate_seq)
         insert into shop.ledger (id, aggregate_type, aggregate_id, aggregate_seq) table event"
    )
}

impl TestEnv {
    /// Sets up polling on the shared servers.
    pub(super) async fn polling(test: &str) -> Result<Self> {
        Self::polling_in(Self::scope_with_schema(test).await?).await
    }

    /// Sets up polling on a private PostgreSQL server.
    pub(super) async fn polling_on(server: &Postgres, test: &str) -> Result<Self> {
        Self::polling_in(Scope::create(with_shared_broker(server).await?, test).await?).await
    }

    async fn polling_in(scope: Scope) -> Result<Self> {
        let mut env =
            Self::connect(testenv::TestEnv::with_source(scope, BINARY, Source::Polling).await?).await?;
        env.set("retry.max_ms", "1000");
        Ok(env)
    }

    /// Makes the relay and all commands connect as `role` through pgbouncer in transaction mode.
    pub(super) async fn use_pooler(&mut self, role: &str) -> Result<Pooler> {
        let pooler = Pooler::start(self.scope.addresses().postgres_port, role, "relay-secret", "").await?;
        self.set("postgres.url", &format!("postgres://{role}@127.0.0.1:{}/{}", pooler.port(), self.name()));
        Ok(pooler)
    }

    /// Commits 40 events of five aggregates.
    pub(super) async fn write_some(&self) -> Result<()> {
        self.write_backlog(&Backlog { transactions: 20, events: 2, orders: 5, ..Backlog::default() }).await
    }

    /// Lets the relay catch up, stops it and checks the queue with the oracle.
    pub(super) async fn verify_polled(&self, mut relay: RelayProcess) -> Result<()> {
        self.wait_acknowledged().await.with_context(|| relay.log_text())?;
        relay.expect_drain().await?;
        judge(&self.truth().await?.polled(), &drain(&self.queue).await?, &[])
            .expect_clean()
            .with_context(|| relay.log_text())
    }
}
