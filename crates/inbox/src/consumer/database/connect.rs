//! Opens the consumer's own connections to PostgreSQL.

use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use postrider_credentials::libpq::{Host, Settings, warn_unencrypted};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinSet;
use tokio_postgres::config::{ChannelBinding, SslMode, SslNegotiation, TargetSessionAttrs};
use tokio_postgres::{Client, Config, NoTls};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::consumer::errors::{BoxError, describe};

/// A connection factory, called at startup and for every reconnect.
pub trait Connect: Send + Sync + 'static {
    /// Connects to the broker, without auto-recovery. Use [`connect_broker`](crate::consumer::connect_broker): a plain
    /// lapin connection fails repeatedly on a message with a non-UTF-8 property instead of stopping it.
    fn broker(&self) -> impl Future<Output = Result<lapin::Connection, BoxError>> + Send;

    /// Connects to the database. Each concurrent worker uses its own connection.
    fn database(&self) -> impl Future<Output = Result<Database, BoxError>> + Send;
}

/// A PostgreSQL client and the task that drives its connection.
pub struct Database {
    pub(crate) client: Client,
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
        Self { client, _driver: driver }
    }
}

/// Connects to the first host of a connection string that accepts.
pub(crate) async fn connect_database(url: &str) -> Result<Database, BoxError> {
    // Parse each time, because passwords and certificates may be renewed while the consumer runs.
    let mut settings = Settings::parse(url)?;
    settings.tls.verify_if_required()?;
    if settings.get("load_balance_hosts") == Some("random") {
        fastrand::Rng::with_seed(RandomState::new().hash_one(0)).shuffle(&mut settings.hosts);
    }
    let mut last_error = BoxError::from("no host is configured");
    for host in &settings.hosts {
        match connect_host(&settings, host).await {
            Ok(database) => return Ok(database),
            Err(error) => last_error = error,
        }
    }
    Err(match postrider_credentials::advice_for(&*last_error) {
        Some(advice) => format!("{}; {advice}", describe(&*last_error)).into(),
        None => last_error,
    })
}

/// Makes the one or two attempts that `sslmode` prescribes.
async fn connect_host(settings: &Settings, host: &Host) -> Result<Database, BoxError> {
    let mut config = client_config(settings, host);
    let attempts = if matches!(host, Host::Unix(..)) { &[false] } else { settings.tls.mode.attempts() };
    // Load the files first, so that an unusable one is an error and not a reason to fall back.
    let tls = attempts.contains(&true).then(|| settings.tls.client_config()).transpose()?;
    let mut attempt = async |encrypted: bool| match &tls {
        Some(tls) if encrypted => {
            let connected =
                config.ssl_mode(SslMode::Require).connect(MakeRustlsConnect::new((**tls).clone())).await;
            connected.map(|(client, connection)| Database::new(client, connection))
        }
        _ => config
            .ssl_mode(SslMode::Disable)
            .connect(NoTls)
            .await
            .map(|(client, connection)| Database::new(client, connection)),
    };
    let (first_error, encrypted) = match (attempt(attempts[0]).await, attempts.get(1)) {
        (Err(error), Some(&encrypted)) => (error, encrypted),
        (result, _) => return Ok(result?),
    };
    match attempt(encrypted).await {
        Ok(database) => {
            if !encrypted {
                warn_unencrypted(&host.to_string(), &describe(&first_error));
            }
            Ok(database)
        }
        // A rejection by the server is more informative than the failure of the fallback.
        Err(error) => Err(if first_error.code().is_some() { first_error } else { error }.into()),
    }
}

pub(crate) fn client_config(settings: &Settings, host: &Host) -> Config {
    let mut config = Config::new();
    match host {
        Host::Tcp(name, Some(address), port) => config.host(name).hostaddr(*address).port(*port),
        Host::Tcp(name, None, port) => config.host(name).port(*port),
        // On Unix, the driver takes a host that begins with a slash for the directory of a socket.
        Host::Unix(folder, port) => config.host(folder.to_string_lossy()).port(*port),
    };
    let keepalive = postrider_credentials::Keepalive::from_settings(settings);
    config.user(&settings.user).dbname(&settings.database).keepalives(keepalive.enabled);
    config.channel_binding(match settings.get("channel_binding") {
        Some("disable") => ChannelBinding::Disable,
        Some("require") => ChannelBinding::Require,
        _ => ChannelBinding::Prefer,
    });
    if settings.get("sslnegotiation") == Some("direct") {
        config.ssl_negotiation(SslNegotiation::Direct);
    }
    if settings.get("target_session_attrs").is_some_and(|wanted| wanted != "any") {
        config.target_session_attrs(TargetSessionAttrs::ReadWrite);
    }
    let seconds = |name| settings.positive(name).map(|value| Duration::from_secs(value.into()));
    settings.password(host).map(|value| config.password(value));
    settings.get("options").map(|value| config.options(value));
    settings.application_name().map(|value| config.application_name(value));
    seconds("connect_timeout").map(|value| config.connect_timeout(value));
    keepalive.idle.map(|value| config.keepalives_idle(value));
    keepalive.interval.map(|value| config.keepalives_interval(value));
    keepalive.count.map(|value| config.keepalives_retries(value));
    keepalive.user_timeout.map(|value| config.tcp_user_timeout(value));
    config
}

#[cfg(test)]
#[cfg(feature = "all-tests")]
mod tests {
    use anyhow::{Context as _, Result};

    use testenv::{Postgres, PostgresOptions, Tls};

    use super::*;
    use crate::consumer::Urls;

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
        let root = server.certificates().context("there are certificates")?.authority().display();
        let other_name = format!("host=db.test&hostaddr=127.0.0.1&sslrootcert={root}");
        for (query, expected_error) in [
            ("", None),
            ("sslmode=allow&client_encoding=utf8", None),
            (&format!("sslmode=require&sslrootcert={root}&channel_binding=require"), None),
            (&format!("sslmode=verify-ca&{other_name}"), None),
            (&format!("sslmode=require&{other_name}"), Some("not valid for name")),
            (&other_name, Some("not valid for name")),
            // The system does not trust the test authority.
            ("sslmode=require", Some("UnknownIssuer")),
            ("sslmode=disable", Some("no encryption")),
            ("require_auth=md5", Some("require_auth")),
        ] {
            let database = format!("{}?{query}", server.admin_url("postgres"));
            let error = Urls { broker: String::new(), database }
                .database()
                .await
                .err()
                .map(|error| describe(&*error));
            assert_eq!(error.is_some(), expected_error.is_some(), "{query}: {error:?}");
            assert!(
                error.as_ref().zip(expected_error).is_none_or(|(error, text)| error.contains(text)),
                "{query}: {error:?}"
            );
        }
        Ok(())
    }
}
