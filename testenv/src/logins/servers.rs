//! Changes the certificates and authentication rules of running servers.

use anyhow::{Context as _, Result};

use super::LIMIT;
use crate::tls::authority::Identity;
use crate::{Postgres, RabbitMq, eventually};

impl Postgres {
    /// Replaces the server certificate.
    pub(super) async fn set_certificate(&self, identity: &Identity) -> Result<()> {
        self.certificates().context("find the server's certificates")?.replace(identity)?;
        self.reload_and_wait().await
    }

    /// Requests client certificates and verifies them against `authority`.
    pub(super) async fn trust_clients_of(&self, authority: &str) -> Result<()> {
        let file = self.write("clients.pem", authority)?;
        self.configure(&[("ssl_ca_file", file.display().to_string())])?;
        self.reload_and_wait().await
    }

    /// Replaces the `pg_hba.conf` rules for TCP connections.
    pub(super) async fn set_hba(&self, lines: &str) -> Result<()> {
        self.write("data/pg_hba.conf", &format!("local all all trust\n{lines}\n"))?;
        self.reload_and_wait().await
    }

    /// Reloads the configuration and waits until it applies to new sessions.
    pub(super) async fn reload_and_wait(&self) -> Result<()> {
        // A new session inherits the postmaster's load time.
        let loaded = async || -> Result<String> {
            let sql = self.connect("postgres").await?;
            let row = sql.query_one("select pg_conf_load_time()::text", &[]).await;
            Ok(row.context("ask when the configuration was read")?.get(0))
        };
        let before = loaded().await?;
        self.reload()?;
        eventually("Postgres to read its files again", LIMIT, async || {
            Ok((loaded().await? != before).then_some(()))
        })
        .await
    }
}

impl RabbitMq {
    /// Replaces the server certificate.
    pub(super) async fn set_certificate(&self, identity: &Identity) -> Result<()> {
        self.certificates().context("find the server's certificates")?.replace(identity)?;
        // Erlang caches PEM files for two minutes.
        self.ctl().eval("ssl:clear_pem_cache().").await.map(drop)
    }
}
