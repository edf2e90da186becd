//! The framing of protocol messages on a replication connection (PostgreSQL manual, "Message Formats").

use std::io;

use bytes::{Buf as _, Bytes, BytesMut, TryGetError};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// Why a replication connection failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WireError {
    /// The server sent an `ErrorResponse`.
    #[error("{message} (SQLSTATE {code})")]
    Server { code: String, message: String },
    /// The connection could not be opened or was lost, or the server broke the protocol.
    #[error("{0}")]
    Connection(String),
}

impl WireError {
    pub(crate) fn connection(cause: impl std::fmt::Display) -> Self {
        Self::Connection(cause.to_string())
    }
}

impl From<io::Error> for WireError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => Self::connection("the server closed the connection"),
            _ => Self::connection(error),
        }
    }
}

impl From<TryGetError> for WireError {
    fn from(_: TryGetError) -> Self {
        Self::connection("the server sent a truncated message")
    }
}

/// The largest message that a server can allocate.
pub(crate) const MESSAGE_MAX: usize = 1 << 30;

/// Reads the type and body of the next message, skipping notices. An `ErrorResponse` is returned as an error. Not
/// cancel safe.
pub(crate) async fn read(
    stream: &mut (impl AsyncRead + Unpin),
    length_max: usize,
) -> Result<(u8, Bytes), WireError> {
    loop {
        let mut header = [0; 5];
        stream.read_exact(&mut header).await?;
        let [kind, length @ ..] = header;
        let length = (u32::from_be_bytes(length) as usize).checked_sub(4).filter(|&n| n <= length_max);
        let length =
            length.ok_or_else(|| WireError::connection("the server sent an invalid message length"))?;
        let mut body = vec![0; length];
        stream.read_exact(&mut body).await?;
        match kind {
            b'E' => return Err(server_error(&body)),
            b'N' => {}
            _ => return Ok((kind, body.into())),
        }
    }
}

/// Sends the message that `encode` produces.
pub(crate) async fn send(
    stream: &mut (impl AsyncWrite + Unpin),
    encode: impl FnOnce(&mut BytesMut) -> io::Result<()>,
) -> Result<(), WireError> {
    let mut message = BytesMut::new();
    encode(&mut message)?;
    stream.write_all(&message).await?;
    Ok(stream.flush().await?)
}

/// Splits off `length` bytes.
pub(crate) fn take(body: &mut Bytes, length: usize) -> Result<Bytes, TryGetError> {
    if length > body.remaining() {
        return Err(TryGetError { requested: length, available: body.remaining() });
    }
    Ok(body.split_to(length))
}

/// The text may be in the server's encoding, for example before the login is complete.
fn server_error(body: &[u8]) -> WireError {
    let field = |name: u8| {
        let value = body.split(|&byte| byte == 0).find_map(|field| field.strip_prefix(&[name]));
        String::from_utf8_lossy(value.unwrap_or_default()).into_owned()
    };
    WireError::Server { code: field(b'C'), message: field(b'M') }
}
