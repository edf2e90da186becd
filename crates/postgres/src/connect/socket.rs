//! Opens the TCP, TLS or Unix socket that a PostgreSQL client then uses.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use pgwire_replication::protocol::framing::write_ssl_request;
use postrider_credentials::{Keepalive, advice_for};
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::connect::channel_binding;

/// A bidirectional byte stream.
pub(crate) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// A connected socket of any kind.
pub(crate) type Socket = Box<dyn Duplex>;

/// A resolved address. Further connections reuse it to reach the same server with the same encryption.
#[derive(Clone, Debug)]
pub(crate) enum Endpoint {
    /// An address, the name its certificate must carry, and whether the session is encrypted.
    Tcp { address: SocketAddr, name: String, encrypted: bool },
    /// The folder of the socket and the port in the socket's name.
    Unix { folder: PathBuf, port: u16 },
}

/// Why a socket could not be opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SocketError {
    /// The address cannot be reached.
    #[error("{0}")]
    Unreachable(io::Error),
    /// The server answered the `SSLRequest` with `N`.
    #[error("encrypt the session: the server does not offer TLS")]
    TlsDeclined,
    /// The server gave another answer, or the handshake failed.
    #[error("encrypt the session: {0}")]
    Tls(String),
}

impl SocketError {
    fn tls(cause: impl std::fmt::Display) -> Self {
        Self::Tls(cause.to_string())
    }
}

impl Endpoint {
    /// Connects, and returns the socket with its channel binding hash, if any. The caller applies a timeout.
    pub(crate) async fn open(
        &self,
        keepalive: Keepalive,
        tls: Option<&Arc<ClientConfig>>,
    ) -> Result<(Socket, Option<Vec<u8>>), SocketError> {
        match self {
            Endpoint::Unix { folder, port } => {
                let path = folder.join(format!(".s.PGSQL.{port}"));
                Ok((Box::new(UnixStream::connect(path).await.map_err(SocketError::Unreachable)?), None))
            }
            Endpoint::Tcp { address, name, encrypted } => {
                let tcp = TcpStream::connect(address).await.map_err(SocketError::Unreachable)?;
                tcp.set_nodelay(true).map_err(SocketError::Unreachable)?;
                keepalive.apply(&tcp).map_err(SocketError::Unreachable)?;
                match tls.filter(|_| *encrypted) {
                    None => Ok((Box::new(tcp), None)),
                    Some(config) => handshake(tcp, name, config).await,
                }
            }
        }
    }

    /// The same address, encrypted or not.
    pub(crate) fn with_tls(self, tls: bool) -> Endpoint {
        match self {
            Endpoint::Tcp { address, name, .. } => Endpoint::Tcp { address, name, encrypted: tls },
            Endpoint::Unix { .. } => self,
        }
    }

    /// Whether connections to this endpoint use TLS.
    pub(crate) fn encrypted(&self) -> bool {
        matches!(self, Endpoint::Tcp { encrypted: true, .. })
    }
}

impl std::fmt::Display for Endpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Endpoint::Unix { folder, port } => write!(f, "{}:{port}", folder.display()),
            Endpoint::Tcp { address, name, .. } if address.ip().to_string() == *name => {
                write!(f, "{address}")
            }
            Endpoint::Tcp { address, name, .. } => write!(f, "{name}:{} ({})", address.port(), address.ip()),
        }
    }
}

async fn handshake(
    tcp: TcpStream,
    name: &str,
    config: &Arc<ClientConfig>,
) -> Result<(Socket, Option<Vec<u8>>), SocketError> {
    let stream = encrypt(tcp, name, config).await?;
    let leaf = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
    let hash = leaf.and_then(|certificate| channel_binding::of_certificate(certificate));
    Ok((Box::new(stream), hash))
}

/// Sends an `SSLRequest` and performs the TLS handshake.
pub(crate) async fn encrypt(
    mut tcp: TcpStream,
    name: &str,
    config: &Arc<ClientConfig>,
) -> Result<TlsStream<TcpStream>, SocketError> {
    // An ALPN protocol selects `sslnegotiation=direct`, which skips the request.
    if config.alpn_protocols.is_empty() {
        write_ssl_request(&mut tcp).await.map_err(SocketError::tls)?;
        // Read exactly one byte, so that any injected plaintext after it reaches the TLS layer and fails there.
        match tcp.read_u8().await.map_err(SocketError::tls)? {
            b'S' => {}
            b'N' => return Err(SocketError::TlsDeclined),
            // As in libpq, the text of the error is not shown, because the server is not authenticated yet.
            b'E' => return Err(SocketError::tls("the server answered with an error; see its log")),
            _ => return Err(SocketError::tls("the answer is not PostgreSQL's; check the host and the port")),
        }
    }
    let name = ServerName::try_from(name.to_owned()).map_err(SocketError::tls)?;
    TlsConnector::from(config.clone()).connect(name, tcp).await.map_err(|error| match advice_for(&error) {
        Some(advice) => SocketError::Tls(format!("{error}; {advice}")),
        None => SocketError::tls(error),
    })
}
