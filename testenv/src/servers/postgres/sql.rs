//! A PostgreSQL connection that closes on drop.

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use anyhow::{Context as _, Result};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, NoTls};

use crate::lack;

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

    /// Whether the server knows this value of a setting. Locales and time zones come from the operating system.
    pub async fn accepts(&self, setting: &str, value: &str) -> Result<bool> {
        match self.execute("select set_config($1, $2, true)", &[&setting, &value]).await {
            Ok(_) => Ok(true),
            Err(error) if error.code() == Some(&SqlState::INVALID_PARAMETER_VALUE) => Ok(false),
            Err(error) => Err(error).with_context(|| format!("try {setting} = {value}")),
        }
    }

    /// Returns a [`lack::error`] unless the server knows time zones by their names.
    pub async fn require_time_zones(&self) -> Result<()> {
        lack::require(self.accepts("TimeZone", "Europe/Paris").await?, "the time zone files (tzdata)")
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
