//! A minimal HTTP client on hyper: one request per connection. Callers apply their own timeouts.

pub(crate) mod management;
pub(crate) mod queue_finder;

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::{AUTHORIZATION, HOST};
use hyper::{HeaderMap, Request, StatusCode};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;

/// The largest body that is read into memory.
const BODY_BYTES_MAX: usize = 16 << 20;

/// A response whose body has not been read yet. Dropping it closes the connection.
#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    body: Incoming,
    _connection: JoinSet<hyper::Result<()>>,
}

/// Requests `path` from `address` (`host:port`) and waits for the response headers.
pub(crate) async fn get(address: &str, path: &str, headers: &HeaderMap) -> io::Result<Response> {
    get_over(connect(address).await?, address, path, headers).await
}

/// Sends a request that has an absolute URI, with TLS if `tls` is given, and waits for the response headers.
pub(crate) async fn send(
    mut request: Request<Bytes>,
    tls: Option<Arc<ClientConfig>>,
) -> io::Result<Response> {
    let uri = request.uri().clone();
    let authority = uri.authority().ok_or_else(|| io::Error::other("the URL has no host"))?;
    request.headers_mut().insert(HOST, authority.as_str().parse().map_err(io::Error::other)?);
    *request.uri_mut() = uri.path_and_query().cloned().map(Into::into).unwrap_or_default();
    let port = authority.port_u16().unwrap_or(if tls.is_some() { 443 } else { 80 });
    let stream = connect(&format!("{}:{port}", authority.host())).await?;
    stream.set_nodelay(true)?;
    let Some(tls) = tls else { return send_over(stream, request).await };
    let name = authority.host().trim_matches(['[', ']']).to_owned().try_into().map_err(io::Error::other)?;
    send_over(TlsConnector::from(tls).connect(name, stream).await?, request).await
}

async fn connect(address: &str) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    postrider_credentials::internal::Keepalive::default().apply(&stream).map(|()| stream)
}

/// Like [`get`], but over an established stream, which may be encrypted.
async fn get_over(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    address: &str,
    path: &str,
    headers: &HeaderMap,
) -> io::Result<Response> {
    let request = Request::get(path).header(HOST, address).body(Bytes::new());
    let mut request = request.map_err(io::Error::other)?;
    request.headers_mut().extend(headers.clone());
    send_over(stream, request).await
}

async fn send_over(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: Request<Bytes>,
) -> io::Result<Response> {
    let request = request.map(Full::new);
    let stream = TokioIo::new(stream);
    let (mut sender, connection) = http1::handshake(stream).await.map_err(io::Error::other)?;
    let mut task = JoinSet::new();
    task.spawn(connection);
    let (head, body) = sender.send_request(request).await.map_err(io::Error::other)?.into_parts();
    Ok(Response { status: head.status, headers: head.headers, body, _connection: task })
}

/// Request headers that consist of `Authorization: scheme credentials`.
pub(crate) fn authorization(scheme: &str, credentials: &str) -> io::Result<HeaderMap> {
    let value = format!("{scheme} {credentials}").parse().map_err(io::Error::other)?;
    Ok(HeaderMap::from_iter([(AUTHORIZATION, value)]))
}

impl Response {
    /// Reads the whole body.
    pub(crate) async fn bytes(self) -> io::Result<Bytes> {
        let body = Limited::new(self.body, BODY_BYTES_MAX).collect().await;
        Ok(body.map_err(io::Error::other)?.to_bytes())
    }

    /// Reads the whole body, replacing invalid UTF-8.
    pub(crate) async fn text(self) -> io::Result<String> {
        Ok(String::from_utf8_lossy(&self.bytes().await?).into_owned())
    }

    /// The next part of a streamed body, or `None` once the body or the connection has ended. Cancel safe.
    pub(crate) async fn chunk(&mut self) -> Option<Bytes> {
        self.body.frame().await?.ok()?.into_data().ok()
    }
}
