//! The admin connection: ordinary SQL beside the stream, on the same server.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_postgres::config::{SslMode, SslNegotiation};
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Row, Statement};

use crate::checkpoint::Checkpoints;
use crate::connect::channel_binding::Preconnected;
use crate::connect::encoding::Encoding;
use crate::connect::server::{Host, Secrets, Server, Writable};
use crate::connect::session_settings;
use crate::connect::sqlstate::{self, Operation, chain};
use crate::error::Error;

use crate::connect::socket::{Endpoint, SocketError};

/// One connection for statements, `application_name` `postrider`; clones share it, and it ends with
/// the last of them.
///
/// Every call has a time limit of its own. After [`Error::Outage`] connect again.
#[derive(Clone)]
pub struct Admin(pub(crate) Arc<Session>);

pub(crate) struct Session {
    pub(crate) server: Server,
    pub(crate) endpoint: Endpoint,
    pub(crate) client: Client,
    /// The major version, such as 15.
    pub(crate) version: u32,
    pub(crate) encoding: Encoding,
    /// The last [`inspect::statement`], and as what the server knows it.
    pub(crate) inspect: Mutex<Option<(String, Statement)>>,
    pub(crate) checkpoints: Checkpoints,
    /// Drives the connection; aborted with the session.
    _driver: JoinSet<()>,
}

/// How long a statement may take that only looks.
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

impl Admin {
    /// Connects to the first host that takes writes, in the order of the list.
    pub async fn connect(server: &Server) -> Result<Admin, Error> {
        let (mut problem, mut outages) = (None, Vec::new());
        for host in &server.hosts {
            match Self::connect_host(server, host).await {
                Ok(admin) => return Ok(admin),
                Err(Error::Outage(why)) => outages.push(why),
                Err(other) => problem = problem.or(Some(other)),
            }
        }
        // A host that is away may be the one that would let us in.
        match problem {
            Some(problem) if outages.is_empty() => Err(problem),
            _ => Err(Error::Outage(outages.join("; "))),
        }
    }

    async fn connect_host(server: &Server, host: &Host) -> Result<Admin, Error> {
        let mut last = Error::Outage(format!("connect to {host}: it has no address"));
        for endpoint in addresses(server, host).await? {
            for &encrypted in ways(server, &endpoint) {
                let endpoint = endpoint.clone().with_tls(encrypted);
                let login = timeout(server.connect_timeout, login(server, endpoint.clone())).await;
                match login.unwrap_or_else(|_| Err(Failed::hard(&endpoint, "no answer in time"))) {
                    Ok(admin) => return Ok(admin),
                    Err(failed) => {
                        let go_on = failed.other_way;
                        if !failed.no_tls || matches!(last, Error::Outage(_)) {
                            last = failed.error;
                        }
                        if !go_on {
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

    /// The server it is connected to, for logs.
    pub fn endpoint(&self) -> String {
        self.0.endpoint.to_string()
    }

    /// The server's major version, such as 15.
    pub fn version(&self) -> u32 {
        self.0.version
    }

    /// Runs a statement with the slot's name as its one parameter; the number of rows it touched.
    pub(crate) async fn execute(
        &self,
        what: &str,
        operation: Operation,
        statement: &str,
        slot: &str,
    ) -> Result<u64, Error> {
        let parameters: [(&(dyn ToSql + Sync), Type); 1] = [(&slot, Type::TEXT)];
        self.with_timeout(what, operation, QUERY_TIMEOUT, self.0.client.execute_typed(statement, &parameters))
            .await
    }

    /// Runs a query with text parameters.
    pub(crate) async fn query(
        &self,
        what: &str,
        operation: Operation,
        statement: &str,
        parameters: &[&str],
    ) -> Result<Vec<Row>, Error> {
        let typed: Vec<(&(dyn ToSql + Sync), Type)> =
            parameters.iter().map(|text| (text as &(dyn ToSql + Sync), Type::TEXT)).collect();
        self.with_timeout(what, operation, QUERY_TIMEOUT, self.0.client.query_typed(statement, &typed)).await
    }

    /// Runs statements without parameters or results.
    pub(crate) async fn batch(
        &self,
        what: &str,
        operation: Operation,
        statements: &str,
    ) -> Result<(), Error> {
        self.with_timeout(what, operation, QUERY_TIMEOUT, self.0.client.batch_execute(statements)).await
    }

    /// A second connection to the same server, the same way.
    pub(crate) async fn second_connection(&self) -> Result<Admin, Error> {
        let Session { server, endpoint, .. } = &*self.0;
        match timeout(server.connect_timeout, login(server, endpoint.clone())).await {
            Ok(Ok(admin)) => Ok(admin),
            Ok(Err(failed)) => Err(failed.error),
            Err(_) => Err(Failed::hard(endpoint, "no answer in time").error),
        }
    }

    pub(crate) async fn with_timeout<T>(
        &self,
        what: &str,
        operation: Operation,
        limit: Duration,
        answer: impl Future<Output = Result<T, tokio_postgres::Error>>,
    ) -> Result<T, Error> {
        match timeout(limit, answer).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(e)) => Err(sqlstate::sql(what, operation, &e, &self.0.server)),
            Err(_) => Err(Error::Outage(format!("{what}: no answer within {} s", limit.as_secs()))),
        }
    }
}

/// A login that did not succeed.
struct Failed {
    error: Error,
    /// With `allow` and `prefer`: encrypted instead of plain, or plain instead of encrypted, may do.
    other_way: bool,
    /// It failed because the server has no TLS; whatever the other way says is of more use.
    no_tls: bool,
}

impl Failed {
    fn hard(endpoint: &Endpoint, why: &str) -> Failed {
        let error = Error::Outage(format!("connect to {endpoint}: {why}"));
        Failed { error, other_way: false, no_tls: false }
    }
}

/// One attempt: connect, log in, and see that the server takes writes.
async fn login(server: &Server, endpoint: Endpoint) -> Result<Admin, Failed> {
    let secrets = server.secrets().await.map_err(|e| Failed::hard(&endpoint, &e.to_string()))?;
    let (wire, hash) = match endpoint.open(secrets.tls.as_ref()).await {
        Ok(opened) => opened,
        Err(SocketError::Unreachable(e)) => return Err(Failed::hard(&endpoint, &e.to_string())),
        Err(SocketError::Tls(e)) => {
            let why = format!("encrypt the session: {}", chain(&e));
            return Err(Failed { other_way: true, no_tls: true, ..Failed::hard(&endpoint, &why) });
        }
    };
    let what = format!("connect to {endpoint} as {}", server.user);
    let failed = |e: tokio_postgres::Error| Failed {
        // pg_hba.conf may let one way in and not the other.
        other_way: e.code() == Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION),
        no_tls: false,
        error: sqlstate::sql(&what, Operation::Connect, &e, server),
    };
    let mut config = tokio_postgres::Config::new();
    config
        .user(&server.user)
        .dbname(&server.database)
        .application_name(&server.application_name)
        // The stream has its TLS already, if it is to have any.
        .ssl_mode(SslMode::Require)
        .ssl_negotiation(SslNegotiation::Direct)
        .channel_binding(server.channel_binding);
    if let Some(password) = &secrets.password {
        config.password(password);
    }
    let without_options = config.clone();
    config.options(server.options_with(&session_settings::for_statements(server.writable)));
    let pooled = || Failed { other_way: false, no_tls: false, error: sqlstate::pooler(&what).into() };
    let (client, connection) = match config.connect_raw(wire, Preconnected(hash)).await {
        Ok(connected) => connected,
        Err(e) if e.code() == Some(&SqlState::PROTOCOL_VIOLATION) => {
            // No server of PostgreSQL refuses what we say at a login.
            return Err(if answers(&secrets, &endpoint, &without_options).await {
                pooled()
            } else {
                failed(e)
            });
        }
        Err(e) if e.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) && server.options.is_some() => {
            let mut ours = without_options.clone();
            ours.options(session_settings::for_statements(server.writable));
            let told = e.as_db_error().map(|refusal| refusal.message().to_owned()).unwrap_or_default();
            if !answers(&secrets, &endpoint, &ours).await {
                return Err(failed(e));
            }
            let error = sqlstate::options_refused(&what, &told, server).into();
            return Err(Failed { other_way: false, no_tls: false, error });
        }
        Err(e) => return Err(failed(e)),
    };
    let mut driver = JoinSet::new();
    driver.spawn(async move {
        if let Err(e) = connection.await {
            tracing::debug!("the admin connection ended: {e}");
        }
    });
    let first = format!(
        "select pg_is_in_recovery(), current_setting('transaction_read_only') = 'on',
           current_setting('server_version_num')::integer / 10000, current_setting('search_path') = 'pg_catalog',
           current_setting('server_encoding'), {}",
        session_settings::AFTER_LOGIN
    );
    let row = client.query_typed_one(&first, &[]).await.map_err(failed)?;
    let (standby, read_only, version): (bool, bool, i32) = (row.get(0), row.get(1), row.get(2));
    let (options_arrived, encoding): (bool, Encoding) = (row.get(3), Encoding::of(row.get(4)));
    if !options_arrived {
        return Err(pooled());
    }
    if standby {
        return Err(Failed::hard(&endpoint, IS_STANDBY));
    }
    if read_only && server.writable == Writable::ReadWrite {
        return Err(Failed::hard(&endpoint, IS_READ_ONLY));
    }
    if read_only {
        // Our options say otherwise, but a login trigger (PostgreSQL 17) has the last word before us.
        client.batch_execute("set default_transaction_read_only = off").await.map_err(failed)?;
    }
    let version = u32::try_from(version).unwrap_or_default();
    let inspect = Mutex::default();
    let server = server.clone();
    let checkpoints = Checkpoints::default();
    let session =
        Session { server, endpoint, client, version, encoding, inspect, checkpoints, _driver: driver };
    Ok(Admin(Arc::new(session)))
}

const IS_STANDBY: &str = "it is a standby, which takes no writes; name the primary in postgres.url, or every host that \
                          may become it, separated by commas";
const IS_READ_ONLY: &str = "its sessions are read only (default_transaction_read_only is on), and postgres.url asks for \
                            another by target_session_attrs=read-write";

/// Whether a login succeeds.
async fn answers(secrets: &Secrets, endpoint: &Endpoint, config: &tokio_postgres::Config) -> bool {
    let Ok((wire, hash)) = endpoint.open(secrets.tls.as_ref()).await else { return false };
    config.connect_raw(wire, Preconnected(hash)).await.is_ok()
}

/// The encrypted (true) and plain ways to one address, in order.
fn ways(server: &Server, endpoint: &Endpoint) -> &'static [bool] {
    match endpoint {
        // As in libpq, a Unix socket is never encrypted.
        Endpoint::Unix { .. } => &[false],
        Endpoint::Tcp { .. } => server.ssl_mode.attempts(),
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
                Ok(Err(e)) => Err(Error::Outage(format!("look up {name}: {e}"))),
                Err(_) => Err(Error::Outage(format!("look up {name}: no answer in time"))),
            }
        }
    }
}
