//! Benchmarks the inbox on a private PostgreSQL server with `fsync` on:
//!
//! ```console
//! $ cargo run --release -p postrider-inbox --example cost            # both
//! $ cargo run --release -p postrider-inbox --example cost claim      # compared with a plain INSERT
//! $ cargo run --release -p postrider-inbox --example cost prune      # a million rows, with concurrent claims
//! ```
//!
//! Both benchmarks fail if the inbox returns a wrong verdict.

mod claim;
mod prune;
mod times;

use anyhow::{Context as _, Result, bail};
use postrider_inbox::INBOX_SQL;
use testenv::{Postgres, PostgresOptions, Sql};

const DATABASE: &str = "cost";

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => {
            claim::run().await?;
            prune::run().await
        }
        ["claim"] => claim::run().await,
        ["prune"] => prune::run().await,
        _ => bail!("usage: cost [claim|prune]"),
    }
}

/// A server with an inbox.
struct InboxDatabase {
    postgres: Postgres,
}

impl InboxDatabase {
    async fn start() -> Result<Self> {
        let postgres = Postgres::start(PostgresOptions::default()).await?;
        postgres.create_database(DATABASE).await?;
        let db = Self { postgres };
        db.connect().await?.batch_execute(INBOX_SQL).await.context("install the inbox")?;
        Ok(db)
    }

    async fn connect(&self) -> Result<Sql> {
        self.postgres.connect(DATABASE).await
    }
}
