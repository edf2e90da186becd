//! The connection settings of the SQL and replication connections.

use std::fmt;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

pub use postrider_credentials::libpq::Host;
use postrider_credentials::libpq::{Settings, SslMode, UrlError};
use postrider_credentials::{Keepalive, Password};
use rustls::ClientConfig;
use tokio_postgres::config::ChannelBinding;

use crate::connect::socket::Endpoint;
use crate::connect::timeline::Timelines;

/// The hosts, login and TLS settings of a PostgreSQL connection.
#[derive(Clone)]
pub struct Server {
    pub(crate) hosts: Vec<Host>,
    /// The role to log in as.
    pub user: String,
    /// The name of the database.
    pub database: String,
    pub(crate) application_name: String,
    pub(crate) options: Option<String>,
    /// The timeout per attempt, from the first packet to the end of the login.
    pub(crate) connect_timeout: Duration,
    pub(crate) writable: Writable,
    pub(crate) channel_binding: ChannelBinding,
    pub(crate) keepalive: Keepalive,
    pub(crate) timelines: Timelines,
    /// The key and JSON result of the last coverage check, shared by all connections.
    pub(crate) last_coverage: Arc<Mutex<Option<(String, String)>>>,
    /// See [`Self::allow_pooler`].
    pub(crate) pooler_allowed: bool,
    /// Set once a login has found a pooler. Clones share it.
    pub(super) pooler_found: Arc<OnceLock<()>>,
    /// Whether the server is reached through Pgpool-II, once that has been asked. Clones share it.
    pub(crate) is_pgpool: Arc<OnceLock<bool>>,
    /// See [`Self::without_deadlines`].
    pub(super) on_slow_call: Option<fn(&str, Duration)>,
    /// See [`Self::with_url_name`].
    pub(super) url_name: &'static str,
    /// Overrides any password in `settings`.
    password: Option<Password>,
    settings: Arc<Settings>,
}

/// Which servers are acceptable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Writable {
    /// A primary (`target_session_attrs=any` or `primary`).
    Primary,
    /// A primary whose sessions may write by default (`target_session_attrs=read-write`).
    ReadWrite,
    /// Any server, including a standby. Used to inspect the other hosts.
    NotRequired,
}

/// The credentials for one login.
pub(crate) struct Secrets {
    pub(crate) password: Option<String>,
    pub(crate) tls: Option<Arc<ClientConfig>>,
}

impl Server {
    /// Parses a connection string, completes it from libpq's files and environment variables, and checks that its
    /// certificate files are usable. See [`postrider_credentials::libpq`].
    pub fn parse(text: &str) -> Result<Server, UrlError> {
        let settings = Settings::parse(text)?;
        if settings.tls.mode != SslMode::Disable
            && settings.hosts.iter().any(|host| matches!(host, Host::Tcp(..)))
        {
            settings.tls.client_config()?;
        }
        Ok(Server {
            hosts: settings.hosts.clone(),
            user: settings.user.clone(),
            database: settings.database.clone(),
            application_name: settings.application_name().unwrap_or("postrider").to_owned(),
            options: settings.get("options").map(str::to_owned),
            connect_timeout: Duration::from_secs(settings.positive("connect_timeout").unwrap_or(10).into()),
            writable: match settings.get("target_session_attrs") {
                Some("read-write") => Writable::ReadWrite,
                _ => Writable::Primary,
            },
            channel_binding: match settings.get("channel_binding") {
                Some("disable") => ChannelBinding::Disable,
                Some("require") => ChannelBinding::Require,
                _ => ChannelBinding::Prefer,
            },
            keepalive: Keepalive::from_settings(&settings),
            timelines: Timelines::default(),
            last_coverage: Arc::default(),
            pooler_allowed: false,
            pooler_found: Arc::default(),
            is_pgpool: Arc::default(),
            on_slow_call: None,
            url_name: "postgres.url",
            password: None,
            settings: Arc::new(settings),
        })
    }

    /// Names the option from which the URL came, for the message that refuses a standby or a read-only session.
    #[must_use]
    pub fn with_url_name(self, url_name: &'static str) -> Server {
        Server { url_name, ..self }
    }

    /// Sets the password, or a file from which it is read at each login.
    #[must_use]
    pub fn with_password(self, password: Password) -> Server {
        Server { password: Some(password), ..self }
    }

    /// The same server for another role, whose password comes from `PGPASSWORD` or the password file.
    #[must_use]
    pub fn for_user(self, user: &str) -> Server {
        let settings = Arc::new(self.settings.for_user(user));
        Server { user: user.to_owned(), password: None, settings, ..self }
    }

    /// See [`Settings::or_user`].
    #[must_use]
    pub fn or_user(self, user: &str) -> Server {
        let settings = Arc::new(self.settings.or_user(user));
        Server { user: settings.user.clone(), settings, ..self }
    }

    /// Another database of the same server, with the same login.
    #[must_use]
    pub fn for_database(self, database: &str) -> Server {
        let mut settings = Settings::clone(&self.settings);
        database.clone_into(&mut settings.database);
        Server { database: database.to_owned(), settings: Arc::new(settings), ..self }
    }

    /// The configured password in the form in which the server stores it, so that no statement contains the password itself.
    pub fn password_verifier(&self) -> Result<Option<String>, UrlError> {
        let password = self.password.as_ref().map(Password::read).transpose()?;
        let password = password.or_else(|| self.settings.own_password().map(str::to_owned));
        Ok(password.map(|password| postgres_protocol::password::scram_sha_256(password.as_bytes())))
    }

    /// Applies settings per transaction instead of per session, as a transaction pooler requires. Without this call,
    /// that happens only if the login detects a pooler.
    #[must_use]
    pub fn allow_pooler(self) -> Server {
        Server { pooler_allowed: true, ..self }
    }

    /// Lets statements run for as long as this process waits for them. While one is running, `on_slow_call` is called now
    /// and then with its purpose and its duration. TCP keepalives still detect a lost server.
    #[must_use]
    pub fn without_deadlines(self, on_slow_call: fn(&str, Duration)) -> Server {
        Server { on_slow_call: Some(on_slow_call), ..self }
    }

    /// Describes the problem while the address of the latest session keeps leading to another primary. It is found by
    /// [`Admin::wait_until_superseded`](crate::Admin::wait_until_superseded).
    pub fn stray_address(&self) -> Option<String> {
        self.timelines.stray_address()
    }

    pub(crate) fn pooler_detected(&self) -> bool {
        self.pooler_found.get().is_some()
    }

    /// Whether a password is configured for any host.
    pub fn has_password(&self) -> bool {
        self.password.is_some() || self.hosts.iter().any(|host| self.settings.password(host).is_some())
    }

    pub(crate) fn has_client_certificate(&self) -> bool {
        self.ssl_mode() != SslMode::Disable && self.settings.get("sslcert").is_some()
    }

    pub(crate) fn ssl_mode(&self) -> SslMode {
        self.settings.tls.mode
    }

    /// Whether the mode is `verify-full` only because `sslrootcert` is set.
    pub(super) fn is_verification_implied(&self) -> bool {
        self.ssl_mode() == SslMode::VerifyFull && self.settings.get("sslmode").is_none()
    }

    /// The role that logs in.
    pub fn user(&self) -> &str {
        &self.user
    }

    /// The database.
    pub fn database(&self) -> &str {
        &self.database
    }

    /// The name and port of each host whose addresses have to be looked up.
    pub fn host_names(&self) -> impl Iterator<Item = (&str, u16)> {
        self.hosts.iter().filter_map(|host| match host {
            Host::Tcp(name, None, port) => Some((name.as_str(), *port)),
            Host::Tcp(..) | Host::Unix(..) => None,
        })
    }

    /// A URL without secrets, for logs.
    pub fn redacted(&self) -> String {
        let hosts: Vec<String> = self.hosts.iter().map(Host::to_string).collect();
        format!("postgres://{}@{}/{}", self.user, hosts.join(","), self.database)
    }

    /// Reads the current password and certificate files.
    pub(crate) async fn secrets(&self, endpoint: &Endpoint) -> Result<Secrets, UrlError> {
        let (password, settings, encrypted) =
            (self.password.clone(), Arc::clone(&self.settings), endpoint.encrypted());
        let host = match endpoint.clone() {
            Endpoint::Tcp { address, name, .. } => Host::Tcp(name, None, address.port()),
            Endpoint::Unix { folder, port } => Host::Unix(folder, port),
        };
        let read = tokio::task::spawn_blocking(move || {
            let password =
                password.map(|password| password.read()).transpose()?.or_else(|| settings.password(&host));
            Ok(Secrets { password, tls: encrypted.then(|| settings.tls.client_config()).transpose()? })
        });
        read.await.unwrap_or(Err(UrlError::Syntax("reading its files was cancelled")))
    }

    /// The user's `options` followed by `pinned`, which therefore takes precedence.
    pub(crate) fn options_with(&self, pinned: &str) -> String {
        self.options.as_deref().map_or_else(|| pinned.to_owned(), |options| format!("{options} {pinned}"))
    }
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Server({}, {:?})", self.redacted(), self.ssl_mode())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_named_certificate_file_must_be_readable() {
        let error = Server::parse("postgres://u@h/d?sslmode=require&sslrootcert=/nowhere/root.crt");
        assert!(matches!(error, Err(UrlError::Certificate { name: "sslrootcert", .. })), "{error:?}");
    }

    #[test]
    fn debug_output_has_no_password() {
        let server = Server::parse("postgres://u:hunter2@h:1/d?sslmode=allow").expect("a valid URL");
        assert!(server.has_password());
        assert_eq!(format!("{server:?}"), "Server(postgres://u@h:1/d, Allow)");
    }
}
