//! A PostgreSQL connection that closes on drop.

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use anyhow::{Context as _, Result};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_postgres::{Client, NoTls};

const CONNECT_LIMIT: Duration = Duration::from_secs(60);

/// A tokio-postgres client and the task that drives its connection.
#[derive(Debug)]
pub struct Sql {
    client: Client,
    /// Aborted on drop.
    _driver: JoinSet<()>,
}

impl Sql {
    /// Connects without TLS, within a minute.
    pub async fn connect(url: &str) -> Result<Self> {
        let (client, connection) = timeout(CONNECT_LIMIT, tokio_postgres::connect(url, NoTls))
            .await
            .context("connect to Postgres in time")?
            .context("connect to Postgres")?;
        let mut driver = JoinSet::new();
        driver.spawn(async move {
            // Connection errors surface through the client's queries.
            let _ = connection.await;
        });
        Ok(Self { client, _driver: driver })
    }
}

impl Deref for Sql {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

impl DerefMut for Sql {
    fn deref_mut(&mut self) -> &mut Client {
        &mut self.client
    }
}
