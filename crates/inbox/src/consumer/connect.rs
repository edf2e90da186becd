//! Opens the consumer's connections to RabbitMQ and PostgreSQL.

use std::fmt;
use std::sync::Arc;

use lapin::ConnectionProperties;
use lapin::tcp::OwnedTLSConfig;
use lapin::types::LongString;
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinSet;
use tokio_postgres::config::SslMode;
use tokio_postgres::{Client, Config, NoTls};
use tokio_postgres_rustls::MakeRustlsConnect;

/// A boxed, thread-safe error.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Formats an error with its sources. tokio-postgres's top-level message is only `db error`.
pub(super) fn describe(error: &(dyn std::error::Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        next = cause.source();
    }
    text
}

/// A connection factory, called at startup and for every reconnect.
pub trait Connect: Send + Sync + 'static {
    /// Connects to the broker, without auto-recovery. Use [`connect_broker`](super::connect_broker): a plain
    /// lapin connection fails repeatedly on a message with a non-UTF-8 property instead of parking it.
    fn broker(&self) -> impl Future<Output = Result<lapin::Connection, BoxError>> + Send;

    /// Connects to the database. Each concurrent worker uses its own connection.
    fn database(&self) -> impl Future<Output = Result<Database, BoxError>> + Send;
}

/// A PostgreSQL client and the task that drives its connection.
pub struct Database {
    pub(super) client: Client,
    /// The `SET LOCAL` statements that start each transaction.
    pub(super) overrides: String,
    /// Aborted on drop.
    _driver: JoinSet<()>,
}

impl Database {
    /// Wraps the pair returned by `tokio_postgres::connect`.
    pub fn new<S, T>(client: Client, connection: tokio_postgres::Connection<S, T>) -> Self
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
        T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let mut driver = JoinSet::new();
        driver.spawn(async move {
            // Connection errors also surface in the client's calls.
            let _ = connection.await;
        });
        Self { client, overrides: String::new(), _driver: driver }
    }
}

/// Connects using two URLs. `Debug` hides them because they contain passwords.
///
/// Implement [`Connect`] for other needs, such as client certificates.
#[derive(Clone, PartialEq, Eq)]
pub struct Urls {
    /// `amqp://user:password@host:port/vhost`, or `amqps`.
    pub broker: String,
    /// `postgres://user:password@host:port/database`. The connection is encrypted only with
    /// `?sslmode=require`. As for `amqps`, the certificate and host name are then verified against the
    /// system's authorities, or those in `SSL_CERT_FILE`.
    pub database: String,
}

impl fmt::Debug for Urls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Urls(***)")
    }
}

impl Connect for Urls {
    async fn broker(&self) -> Result<lapin::Connection, BoxError> {
        let properties =
            ConnectionProperties::default().with_connection_name(LongString::from("postrider-inbox"));
        Ok(postrider_amqp::connect(&self.broker, properties, OwnedTLSConfig::default()).await?)
    }

    async fn database(&self) -> Result<Database, BoxError> {
        let config: Config = self.database.parse()?;
        if config.get_ssl_mode() != SslMode::Require {
            let (client, connection) = config.connect(NoTls).await?;
            return Ok(Database::new(client, connection));
        }
        // Load the roots each time, because they may be renewed while the consumer runs.
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        encrypted(&config, roots).await
    }
}

async fn encrypted(config: &Config, roots: RootCertStore) -> Result<Database, BoxError> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let tls = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let (client, connection) = config.connect(MakeRustlsConnect::new(tls)).await?;
    Ok(Database::new(client, connection))
}

#[cfg(test)]
mod tests {
    use anyhow::{Context as _, Result};
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject as _;
    use testenv::{Postgres, PostgresOptions, Tls};

    use super::*;

    #[tokio::test]
    async fn an_outage_names_its_cause() -> Result<()> {
        let server = Postgres::start(PostgresOptions { fsync: false, ..PostgresOptions::default() }).await?;
        for (database, cause) in [
            (server.url("nobody", "wrong", "postgres"), "password authentication failed for user"),
            (server.admin_url("nowhere"), "database \"nowhere\" does not exist"),
        ] {
            let refused = Urls { broker: String::new(), database }.database().await.err();
            let refused = describe(&*refused.context("it cannot be reached")?);
            assert!(refused.contains(cause), "{refused}");
        }
        Ok(())
    }

    #[tokio::test]
    async fn the_server_certificate_is_verified() -> Result<()> {
        let options = PostgresOptions { fsync: false, tls: Tls::Required, ..PostgresOptions::default() };
        let server = Postgres::start(options).await?;
        let config: Config = (server.admin_url("postgres") + "?sslmode=require").parse()?;
        let mut roots = RootCertStore::empty();
        let authority = server.certificates().context("there are certificates")?.authority();
        roots.add(CertificateDer::from_pem_file(authority)?)?;
        let database = encrypted(&config, roots).await.map_err(anyhow::Error::from_boxed)?;
        let query = "select ssl from pg_stat_ssl where pid = pg_backend_pid()";
        assert!(database.client.query_one(query, &[]).await?.get::<_, bool>(0));

        // The system does not trust the test authority.
        let urls = |database: String| Urls { broker: String::new(), database };
        let refused = urls(server.admin_url("postgres") + "?sslmode=require").database().await.err();
        let refused = format!("{:?}", refused.context("it cannot be verified")?);
        assert!(refused.contains("UnknownIssuer"), "{refused}");
        let refused = urls(server.admin_url("postgres")).database().await.err();
        let refused = format!("{:?}", refused.context("the server insists on TLS")?);
        assert!(refused.contains("no encryption"), "{refused}");
        Ok(())
    }
}
