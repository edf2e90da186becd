//! Lets lapin receive messages whose properties are not valid UTF-8.
//!
//! AMQP 0-9-1 requires UTF-8 in short strings (section 4.2.5.3), but RabbitMQ forwards whatever a publisher
//! sent. lapin drops the connection on such a message, and the broker redelivers it to the next connection.
//! This crate filters the incoming stream: it replaces each invalid byte with `?` and records the original
//! bytes in the [`NOT_UTF8`] header.
//!
//! A header that is nested more than 63 levels deep would also make lapin drop the connection. The filter passes it on as a
//! byte array with the encoded value, and names it in the same header. Other messages are unchanged.

mod copy;
mod frame;
mod properties;
mod runtime;
mod stream;
mod version;

use std::io;
use std::sync::{Mutex, PoisonError};

use async_rs::Runtime;
use async_rs::util::RuntimeParts;
use futures_util::{AsyncRead, AsyncWrite};
use lapin::tcp::{AsyncTcpStream, OwnedTLSConfig};
use lapin::uri::{AMQPScheme, AMQPUri};
use lapin::{Connection, ConnectionProperties};
use postrider_credentials::Keepalive;

pub use copy::copy_properties;
use frame::ZeroBytes;
pub use properties::{NOT_UTF8, describe_alteration};
use runtime::FilterReactor;
use stream::Utf8Stream;
pub use version::with_server_version;

/// Connects to `url` like [`Connection::connect_with_config`], with the UTF-8 filter and TCP keepalives.
///
/// # Errors
///
/// The broker is unreachable or refuses the login.
pub async fn connect(
    url: &str,
    properties: ConnectionProperties,
    tls: OwnedTLSConfig,
) -> lapin::Result<Connection> {
    let uri: AMQPUri = url.parse().map_err(|why: String| io::Error::new(io::ErrorKind::InvalidInput, why))?;
    let (runtime, host) = (lapin::runtime::default_runtime()?, &uri.authority.host);
    let addresses = runtime.to_socket_addrs((host.clone(), uri.authority.port));
    let mut stream = AsyncTcpStream::connect(&runtime, addresses).await?;
    if let AsyncTcpStream::Plain(tcp) = &stream {
        Keepalive::default().apply(tcp.get_ref())?;
    }
    if uri.scheme == AMQPScheme::AMQPS {
        stream = stream.into_tls(host, tls.as_ref()).await?;
    }
    log_in(uri, stream, properties, ZeroBytes::Keep).await
}

/// Logs in over a connected stream, on which any TLS handshake is already complete.
///
/// The filter also replaces zero bytes in short strings, so that every received message can be published again.
///
/// # Errors
///
/// The broker refuses the login.
pub async fn open<S>(uri: AMQPUri, stream: S, properties: ConnectionProperties) -> lapin::Result<Connection>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    log_in(uri, stream, properties, ZeroBytes::Replace).await
}

async fn log_in<S>(
    uri: AMQPUri,
    stream: S,
    properties: ConnectionProperties,
    zero_bytes: ZeroBytes,
) -> lapin::Result<Connection>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let tokio = async_rs::Tokio::current();
    let runtime = Runtime::new(RuntimeParts::new(tokio.clone(), FilterReactor::<S>::new(tokio)));
    let frame_max = uri.query.frame_max;
    let ready = Mutex::new(Some(Utf8Stream::new(stream, frame_max, zero_bytes)));
    let hand_over = async move |_, _| {
        let stream = ready.lock().unwrap_or_else(PoisonError::into_inner).take();
        let stream = stream.ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected))?;
        Ok(AsyncTcpStream::Plain(stream))
    };
    // The future is large, so it is boxed.
    Box::pin(Connection::connector(uri, runtime, hand_over, properties)).await
}
