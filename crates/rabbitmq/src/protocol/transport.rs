//! Everything that precedes the AMQP handshake: reading credentials, name resolution, TCP and TLS.

use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryFutureExt as _;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use postrider_credentials::{Keepalive, advice_for, limit_unsent_bytes};
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::socket::Duplex;
use super::tls;
use crate::endpoint::{Endpoint, TlsFiles};
use crate::outage::{Outage, OutageKind, with_timeout};
use crate::url_mistake::Symptom;

/// How long an address may stay silent before the next one is tried beside it (RFC 8305, section 5).
const NEXT_ADDRESS_AFTER: Duration = Duration::from_millis(250);
/// The timeouts begin when the socket has accepted a message. By default it accepts megabytes, which a slow link cannot
/// carry within them.
const UNSENT_BYTES_MAX: u32 = 256 * 1024;

/// Opens a stream to the endpoint, with TLS if its scheme is `amqps`.
pub(crate) async fn connect(endpoint: &Endpoint) -> Result<Box<dyn Duplex>, Outage> {
    let (stream, config) = connect_tcp(endpoint, |address| async move {
        let stream = TcpStream::connect(address).await?;
        limit_unsent_bytes(&stream, UNSENT_BYTES_MAX);
        configure(&stream).map(|()| stream)
    })
    .await?;
    match config {
        None => Ok(Box::new(stream)),
        Some(config) => Ok(Box::new(start_tls(endpoint, config, stream).await?)),
    }
}

/// Sets the options that every connection to the broker uses.
pub(crate) fn configure(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    Keepalive::default().apply(stream)
}

/// Performs the TLS handshake on a connected socket.
pub(crate) async fn start_tls(
    endpoint: &Endpoint,
    config: Arc<ClientConfig>,
    stream: TcpStream,
) -> Result<TlsStream<TcpStream>, Outage> {
    let name = ServerName::try_from(endpoint.server_name().to_owned())
        .map_err(|error| Outage::new(OutageKind::Tls, format!("{}: {error}", endpoint.tls_step())))?;
    finish_tls(endpoint, TlsConnector::from(config).connect(name, stream)).await
}

/// Waits for a TLS handshake, and describes its failure.
pub(crate) async fn finish_tls<S>(
    endpoint: &Endpoint,
    handshake: impl Future<Output = io::Result<S>>,
) -> Result<S, Outage> {
    let (limit, step) = (endpoint.connect_timeout, endpoint.tls_step());
    match timeout(limit, handshake).await {
        Ok(Ok(stream)) => Ok(stream),
        Ok(Err(error)) => {
            let advice = advice_for(&error).map_or_default(|advice| format!("; {advice}"));
            let outage = Outage::new(OutageKind::Tls, format!("{step}: {error}{advice}"));
            Err(Symptom::of(&error).explain(outage, endpoint))
        }
        Err(_) => Err(Symptom::NoAnswer.explain(Outage::silent(&step, limit), endpoint)),
    }
}

/// Calls `connect` for each of the endpoint's addresses until one succeeds. Also returns the TLS configuration if
/// the endpoint needs one.
pub(crate) async fn connect_tcp<S, E: Display, F: Future<Output = Result<S, E>>>(
    endpoint: &Endpoint,
    connect: impl Fn(SocketAddr) -> F,
) -> Result<(S, Option<Arc<ClientConfig>>), Outage> {
    let (limit, step) = (endpoint.connect_timeout, format!("connect to {}", endpoint.peer()));
    let addresses = with_timeout(limit, &step, resolve(endpoint)).await?;
    let config = match &endpoint.tls {
        Some(files) => Some(with_timeout(limit, &step, read_tls(files.clone())).await?),
        None => None,
    };
    let unreachable = |why: &dyn Display| Outage::new(OutageKind::Unreachable, format!("{step}: {why}"));
    let mut failure = unreachable(&"it has no address");
    let (mut addresses, mut attempts) = (addresses.into_iter(), FuturesUnordered::new());
    loop {
        if let Some(address) = addresses.next() {
            attempts.push(with_timeout(limit, &step, connect(address).map_err(|error| unreachable(&error))));
        }
        match timeout(NEXT_ADDRESS_AFTER, attempts.next()).await {
            Ok(Some(Ok(stream))) => return Ok((stream, config)),
            Ok(Some(Err(outage))) => failure = outage,
            Ok(None) => return Err(Symptom::Explained.explain(failure, endpoint)),
            Err(_) => {}
        }
    }
}

async fn resolve(endpoint: &Endpoint) -> Result<Vec<SocketAddr>, Outage> {
    let addresses = tokio::net::lookup_host((endpoint.host.as_str(), endpoint.port)).await;
    addresses.map(Iterator::collect).map_err(|error| {
        Outage::new(OutageKind::Unreachable, format!("find the address of {:?}: {error}", endpoint.host))
    })
}

/// Returns the current password, reading its file if there is one.
pub(crate) async fn read_password(endpoint: &Endpoint) -> Result<String, Outage> {
    let endpoint = endpoint.clone();
    let read =
        tokio::task::spawn_blocking(move || endpoint.password().map_err(|error| error.to_string())).await;
    let password = read.unwrap_or_else(|end| Err(end.to_string()));
    password.map_err(|error| Outage::new(OutageKind::Login, format!("read the password {error}")))
}

async fn read_tls(files: TlsFiles) -> Result<Arc<ClientConfig>, Outage> {
    let read = tokio::task::spawn_blocking(move || tls::client_config(&files)).await;
    read.map_err(|end| Outage::new(OutageKind::Tls, format!("read the files for TLS: {end}")))?
}
