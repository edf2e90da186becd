//! Logs in to one host: tries its addresses and encryption modes, and checks the resulting session.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use postrider_credentials::advice_for;
use postrider_credentials::libpq::{SslMode as TlsMode, warn_unencrypted};
use tokio::time::timeout;
use tokio_postgres::config::{SslMode, SslNegotiation};
use tokio_postgres::error::SqlState;
use tokio_postgres::{CancelToken, Client};

use super::admin::{Admin, Session};
use super::channel_binding::Preconnected;
use super::client::SqlClient;
use super::driver::{Driver, send_cancel_request};
use super::encoding::Encoding;
use super::idle::IdleTimer;
use super::server::{Host, Secrets, Server, Writable};
use super::server_timeouts::ServerTimeouts;
use super::session_settings;
use super::socket::{Endpoint, SocketError};
use super::sqlstate::{self, Operation, chain};
use super::timeline::Primary;
use crate::error::{Error, Reason};
use crate::sql::checkpoint::Checkpoints;

impl Admin {
    /// Tries each address of one host.
    pub(super) async fn connect_host(server: &Server, host: &Host) -> Result<Admin, Error> {
        let mut last = Error::Outage(format!("connect to {host}: it has no address").into());
        for endpoint in addresses(server, host).await? {
            for (attempt, &encrypted) in encryption_attempts(server, &endpoint).iter().enumerate() {
                let endpoint = endpoint.clone().with_tls(encrypted);
                match login(server, endpoint.clone()).await {
                    Ok(admin) => {
                        if attempt > 0 && !encrypted {
                            warn_about_fallback(&endpoint);
                        }
                        return Ok(admin);
                    }
                    Err(failed) => {
                        if !failed.no_tls || matches!(last, Error::Outage(_)) {
                            last = failed.error;
                        }
                        if !failed.try_other_encryption {
                            break;
                        }
                    }
                }
            }
            if matches!(last, Error::Stop(_)) {
                break;
            }
        }
        Err(last)
    }

    /// Opens another connection to the same address, with the same encryption.
    pub async fn second_connection(&self) -> Result<Admin, Error> {
        login(&self.0.server, self.0.endpoint.clone()).await.map_err(|failed| failed.error)
    }
}

/// Warns that the server has declined TLS, unless it is on a loopback address.
fn warn_about_fallback(endpoint: &Endpoint) {
    if !matches!(endpoint, Endpoint::Tcp { address, .. } if address.ip().is_loopback()) {
        warn_unencrypted(&endpoint.to_string(), "the server does not offer TLS");
    }
}

/// A login that did not succeed.
struct LoginFailure {
    error: Error,
    /// Whether `sslmode=allow` or `prefer` should retry with the opposite encryption. An encrypted attempt is
    /// followed by an unencrypted one only if the server has declined TLS.
    try_other_encryption: bool,
    /// Whether TLS could not be established. An error from the unencrypted attempt is then more informative.
    no_tls: bool,
}

impl LoginFailure {
    fn new(error: impl Into<Error>) -> LoginFailure {
        LoginFailure { error: error.into(), try_other_encryption: false, no_tls: false }
    }

    fn outage(endpoint: &Endpoint, why: impl std::fmt::Display) -> LoginFailure {
        Self::new(Error::Outage(format!("connect to {endpoint}: {why}").into()))
    }

    fn pooler(server: &Server, endpoint: &Endpoint) -> LoginFailure {
        Self::new(sqlstate::pooler(&describe_login(server, endpoint)))
    }

    fn of_client(server: &Server, endpoint: &Endpoint, error: &tokio_postgres::Error) -> LoginFailure {
        let what = describe_login(server, endpoint);
        LoginFailure {
            // pg_hba.conf may accept only encrypted connections.
            try_other_encryption: !endpoint.encrypted()
                && error.code() == Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION),
            no_tls: false,
            error: match advice_for(error) {
                Some(advice) => Error::Outage(format!("{what}: {}; {advice}", chain(error)).into()),
                None => sqlstate::sql(&what, Operation::Connect, error, server),
            },
        }
    }

    fn of_socket(server: &Server, endpoint: &Endpoint, error: &SocketError) -> LoginFailure {
        let advice = match error {
            SocketError::Tls(_) if server.ssl_mode() == TlsMode::Prefer => {
                "; to connect without encryption, set sslmode=disable"
            }
            SocketError::Tls(_) if server.is_verification_implied() => {
                "; sslrootcert without sslmode means verify-full, whereas sslmode=verify-ca does not check the host name"
            }
            SocketError::TlsDeclined if server.is_verification_implied() => {
                "; sslrootcert without sslmode means verify-full; to connect without encryption, set sslmode=disable"
            }
            _ => "",
        };
        LoginFailure {
            try_other_encryption: matches!(error, SocketError::TlsDeclined),
            no_tls: !matches!(error, SocketError::Unreachable(_)),
            ..Self::outage(endpoint, format!("{error}{advice}"))
        }
    }
}

/// Logs in to one endpoint within the connect timeout.
async fn login(server: &Server, endpoint: Endpoint) -> Result<Admin, LoginFailure> {
    let result = timeout(server.connect_timeout, login_detecting_pooler(server, endpoint.clone())).await;
    result.unwrap_or_else(|_| Err(LoginFailure::outage(&endpoint, "no answer in time")))
}

/// If the endpoint turns out to be a pooler, this logs in again without session settings.
async fn login_detecting_pooler(server: &Server, endpoint: Endpoint) -> Result<Admin, LoginFailure> {
    if !server.pooler_allowed && !server.pooler_detected() {
        match Box::pin(try_login(server, endpoint.clone(), false)).await {
            Err(LoginFailure { error: Error::Stop(problem), .. }) if problem.reason == Reason::Pooler => {
                server.pooler_found.get_or_init(|| ());
            }
            result => return result,
        }
    }
    Box::pin(try_login(server, endpoint, true)).await
}

/// Connects, logs in, and checks that the server accepts writes.
async fn try_login(server: &Server, endpoint: Endpoint, pooled: bool) -> Result<Admin, LoginFailure> {
    let (client, driver) = authenticate(server, &endpoint, pooled).await?;
    let failed = |error| LoginFailure::of_client(server, &endpoint, &error);
    let facts = SessionFacts::read(&client, pooled).await.map_err(failed)?;
    facts.check(server, &endpoint, pooled)?;
    if facts.is_read_only && !pooled {
        // A login trigger (PostgreSQL 17) can override the startup options.
        client.batch_execute("set default_transaction_read_only = off").await.map_err(failed)?;
    }
    let mut timeouts = ServerTimeouts::choose(&facts.timeouts, server.on_slow_call.is_some())
        .map_err(|e| LoginFailure::outage(&endpoint, e))?;
    timeouts.apply(&client, &endpoint.to_string(), pooled).await.map_err(failed)?;
    let begin = format!("{}; {}", session_settings::begin_with_local_settings(), timeouts.statements(true));
    let client = SqlClient::new(client, pooled, begin);
    let SessionFacts { logical, version, encoding, .. } = facts;
    let primary = identify_primary(&client, server, logical).await.map_err(failed)?;
    let session = Session {
        server: server.clone(),
        endpoint,
        client,
        logical,
        version,
        encoding,
        primary,
        prepared: Mutex::default(),
        checkpoints: Checkpoints::default(),
        idle: IdleTimer::new(),
        timeouts,
        heartbeat: Mutex::default(),
        driver,
    };
    Ok(Admin(Arc::new(session)))
}

/// Identifies the server of a new connection. `logical` says that it can decode the WAL.
async fn identify_primary(
    client: &SqlClient,
    server: &Server,
    logical: bool,
) -> Result<Option<Primary>, tokio_postgres::Error> {
    if logical || server.hosts.len() > 1 {
        return Primary::read(client).await;
    }
    // Without a slot or a choice of hosts, the timeline only shows a running relay that its address has moved.
    // A server that has refused the query is not asked again, because it would log an error at every login.
    let (is_command, is_unreadable) = (server.on_slow_call.is_some(), &server.timelines.is_unreadable);
    if is_command || is_unreadable.load(Ordering::Relaxed) {
        return Ok(None);
    }
    let primary = Primary::read(client).await?;
    is_unreadable.store(primary.is_none(), Ordering::Relaxed);
    Ok(primary)
}

/// Opens the socket and logs in. After some refusals, a second login finds out whether the startup options are the cause.
async fn authenticate(
    server: &Server,
    endpoint: &Endpoint,
    pooled: bool,
) -> Result<(Client, Driver), LoginFailure> {
    let secrets = server.secrets(endpoint).await.map_err(|e| LoginFailure::outage(endpoint, e))?;
    let (socket, hash) = match endpoint.open(server.keepalive, secrets.tls.as_ref()).await {
        Ok(opened) => opened,
        Err(error) => return Err(LoginFailure::of_socket(server, endpoint, &error)),
    };
    let failed = |error| LoginFailure::of_client(server, endpoint, &error);
    let mut config = client_config(server, &secrets);
    let without_options = config.clone();
    if !pooled {
        config.options(server.options_with(&session_settings::for_statements(server.writable)));
    } else if let Some(options) = &server.options {
        config.options(options);
    }
    let (client, connection) = match config.connect_raw(socket, Preconnected(hash)).await {
        Ok(connected) => connected,
        Err(e) if e.code() == Some(&SqlState::PROTOCOL_VIOLATION) && !pooled => {
            // PostgreSQL accepts the `options` parameter, so a server that only works without it is a pooler.
            let is_pooler = login_succeeds(server, &secrets, endpoint, &without_options).await;
            return Err(if is_pooler { LoginFailure::pooler(server, endpoint) } else { failed(e) });
        }
        Err(e) if e.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) && server.options.is_some() => {
            let mut pinned_only = without_options.clone();
            pinned_only.options(session_settings::for_statements(server.writable));
            let message = e.as_db_error().map_or_default(|refusal| refusal.message().to_owned());
            if !login_succeeds(server, &secrets, endpoint, &pinned_only).await {
                return Err(failed(e));
            }
            let what = describe_login(server, endpoint);
            return Err(LoginFailure::new(sqlstate::options_refused(&what, &message, server)));
        }
        Err(e) => return Err(failed(e)),
    };
    let driver = Driver::spawn(connection, cancel_request(server, endpoint, &secrets, client.cancel_token()));
    Ok((client, driver))
}

/// Names a login in error messages.
fn describe_login(server: &Server, endpoint: &Endpoint) -> String {
    format!("connect to {endpoint} as {}", server.user)
}

/// What the first query of a session finds.
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
struct SessionFacts {
    is_standby: bool,
    is_read_only: bool,
    version: u32,
    /// Whether the startup options have reached the server. A pooler can drop them.
    has_options: bool,
    encoding: Encoding,
    /// See [`Session::logical`].
    logical: bool,
    /// The result of [`ServerTimeouts::inherited_sql`].
    timeouts: String,
}

impl SessionFacts {
    /// On a direct connection, the query also applies [`session_settings::AFTER_LOGIN`].
    async fn read(client: &Client, pooled: bool) -> Result<Self, tokio_postgres::Error> {
        let first = format!(
            "select pg_is_in_recovery(), current_setting('transaction_read_only') = 'on',
               current_setting('server_version_num')::integer / 10000, current_setting('search_path') = 'pg_catalog',
               current_setting('server_encoding'), current_setting('wal_level') = 'logical'
                 or (current_setting('effective_wal_level', true) is not null and current_setting('wal_level') = 'replica'
                     and to_regproc('aurora_version') is null),
               {} as timeouts, {}",
            ServerTimeouts::inherited_sql(),
            if pooled { "null" } else { session_settings::AFTER_LOGIN }
        );
        let row = client.query_typed_one(&first, &[]).await?;
        Ok(Self {
            is_standby: row.get(0),
            is_read_only: row.get(1),
            version: u32::try_from(row.get::<_, i32>(2)).unwrap_or_default(),
            has_options: row.get(3),
            encoding: Encoding::of(row.get(4)),
            logical: row.get(5),
            timeouts: row.get("timeouts"),
        })
    }

    /// Refuses an unexpected pooler, and a server that does not accept the writes that `server` requires.
    fn check(&self, server: &Server, endpoint: &Endpoint, pooled: bool) -> Result<(), LoginFailure> {
        if !self.has_options && !pooled {
            return Err(LoginFailure::pooler(server, endpoint));
        }
        if self.is_standby && server.writable != Writable::NotRequired {
            let why = format!(
                "it is a standby, which takes no writes; set {} to the primary, or to a comma-separated list of all \
                 hosts that may become the primary",
                server.url_name
            );
            return Err(LoginFailure::outage(endpoint, why));
        }
        if self.is_read_only && server.writable == Writable::ReadWrite {
            let why = format!(
                "its sessions are read only (default_transaction_read_only is on), but {} has \
                 target_session_attrs=read-write",
                server.url_name
            );
            return Err(LoginFailure::outage(endpoint, why));
        }
        Ok(())
    }
}

/// Returns a future that asks the server to cancel the statement of a connection.
fn cancel_request(
    server: &Server,
    endpoint: &Endpoint,
    secrets: &Secrets,
    token: CancelToken,
) -> BoxFuture<'static, ()> {
    let (endpoint, keepalive, tls) = (endpoint.clone(), server.keepalive, secrets.tls.clone());
    Box::pin(async move {
        // If the server cannot be reached, nothing more can be done.
        if let Ok((socket, _)) = Box::pin(endpoint.open(keepalive, tls.as_ref())).await {
            send_cancel_request(&token, socket).await.ok();
        }
    })
}

fn client_config(server: &Server, secrets: &Secrets) -> tokio_postgres::Config {
    let mut config = tokio_postgres::Config::new();
    config
        .user(&server.user)
        .dbname(&server.database)
        .application_name(&server.application_name)
        // TLS is already set up if it is wanted. These two settings make tokio-postgres skip its own
        // negotiation.
        .ssl_mode(SslMode::Require)
        .ssl_negotiation(SslNegotiation::Direct)
        .channel_binding(server.channel_binding);
    if let Some(password) = &secrets.password {
        config.password(password);
    }
    config
}

/// Whether a login succeeds.
async fn login_succeeds(
    server: &Server,
    secrets: &Secrets,
    endpoint: &Endpoint,
    config: &tokio_postgres::Config,
) -> bool {
    let Ok((socket, hash)) = endpoint.open(server.keepalive, secrets.tls.as_ref()).await else {
        return false;
    };
    config.connect_raw(socket, Preconnected(hash)).await.is_ok()
}

/// The attempts to make for one address, in order: encrypted (true) or unencrypted.
fn encryption_attempts(server: &Server, endpoint: &Endpoint) -> &'static [bool] {
    match endpoint {
        // As in libpq, a Unix socket is never encrypted.
        Endpoint::Unix { .. } => &[false],
        Endpoint::Tcp { .. } => server.ssl_mode().attempts(),
    }
}

async fn addresses(server: &Server, host: &Host) -> Result<Vec<Endpoint>, Error> {
    let tcp = |name: &str, address| Endpoint::Tcp { address, name: name.to_owned(), encrypted: false };
    match host {
        Host::Unix(folder, port) => Ok(vec![Endpoint::Unix { folder: folder.clone(), port: *port }]),
        Host::Tcp(name, Some(ip), port) => Ok(vec![tcp(name, SocketAddr::new(*ip, *port))]),
        Host::Tcp(name, None, port) => {
            let looked_up = timeout(server.connect_timeout, tokio::net::lookup_host((name.as_str(), *port)));
            match looked_up.await {
                Ok(Ok(found)) => Ok(found.map(|address| tcp(name, address)).collect()),
                Ok(Err(e)) => Err(Error::Outage(format!("look up {name}: {e}").into())),
                Err(_) => Err(Error::Outage(format!("look up {name}: no answer in time").into())),
            }
        }
    }
}
