//! Reads and writes the messages of a replication connection, using the framing of pgwire-replication.

use std::io;
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut, TryGetError};
use pgwire_replication::PgWireError;
use pgwire_replication::protocol::framing::{MAX_MESSAGE_SIZE, MessageReader};
use pgwire_replication::protocol::{BackendMessage, ErrorFields};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::time::Instant;

use crate::error::Error;

/// Far more than any message of a login needs.
const LOGIN_MESSAGE_MAX: usize = 64 * 1024;
/// How often the same warning is logged. A walsender that waits for a standby's slot warns whenever it wakes up.
const REPEAT_WARNING_AFTER: Duration = Duration::from_secs(60);

/// Why a replication connection failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum WireError {
    /// The server sent an `ErrorResponse`.
    #[error("{message} (SQLSTATE {code})")]
    Server {
        /// The SQLSTATE.
        code: String,
        /// The primary message.
        message: String,
    },
    /// The connection could not be opened or was lost, or the server broke the protocol.
    #[error("{0}")]
    Connection(String),
}

impl WireError {
    pub(crate) fn connection(cause: impl std::fmt::Display) -> Self {
        Self::Connection(cause.to_string())
    }

    /// Treats the failure as an outage of the operation `what`, whatever its SQLSTATE is.
    pub(crate) fn into_outage(self, what: &str) -> Error {
        match self {
            Self::Server { code, message } => Error::reported(format!("{what}: {message}"), &code),
            Self::Connection(cause) => Error::outage(what, cause),
        }
    }
}

impl From<io::Error> for WireError {
    fn from(error: io::Error) -> Self {
        PgWireError::from(error).into()
    }
}

impl From<PgWireError> for WireError {
    fn from(error: PgWireError) -> Self {
        match error {
            PgWireError::Io(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Self::connection("the server closed the connection")
            }
            PgWireError::Io(error) => Self::connection(error),
            error => Self::connection(format!("the server sent an invalid message: {error}")),
        }
    }
}

impl From<TryGetError> for WireError {
    fn from(_: TryGetError) -> Self {
        Self::connection("the server sent a truncated message")
    }
}

/// Reads the server's messages, and logs its warnings.
pub(crate) struct Reader {
    /// The announced length of a message is allocated at once, so this also limits memory.
    length_max: usize,
    /// The warning that was logged last, and when.
    last_warning: Option<(String, Instant)>,
}

impl Reader {
    /// A reader for a server that has not completed the login, which accepts only small messages.
    pub(crate) fn for_login() -> Self {
        Self { length_max: LOGIN_MESSAGE_MAX, last_warning: None }
    }

    /// A reader that accepts the largest message that a server can send.
    pub(crate) fn for_session() -> Self {
        Self { length_max: MAX_MESSAGE_SIZE, last_warning: None }
    }

    /// Reads the next message that is not a notice. An `ErrorResponse` is returned as an error. Not cancel safe.
    pub(crate) async fn read(
        &mut self,
        stream: &mut (impl AsyncRead + Unpin),
    ) -> Result<BackendMessage, WireError> {
        loop {
            let message = self.read_one(stream).await?;
            if message.tag != b'N' {
                return Ok(message);
            }
        }
    }

    /// Like [`Self::read`], but returns a notice after logging it.
    pub(crate) async fn read_one(
        &mut self,
        stream: &mut (impl AsyncRead + Unpin),
    ) -> Result<BackendMessage, WireError> {
        let message = self.read_with_notices(stream).await?;
        // Sessions set `client_min_messages` to `warning`, so every `NoticeResponse` is worth logging.
        if message.tag == b'N'
            && let Some(warning) = self.new_warning(&message.payload, Instant::now())
        {
            tracing::warn!("PostgreSQL warns on the replication connection: {warning}");
        }
        Ok(message)
    }

    /// Like [`Self::read`], but returns a notice instead of logging it.
    pub(crate) async fn read_with_notices(
        &self,
        stream: &mut (impl AsyncRead + Unpin),
    ) -> Result<BackendMessage, WireError> {
        // A reused `MessageReader` would keep the buffer of the largest row for the rest of the session.
        let mut reader = MessageReader::with_capacity(0).with_max_message_size(self.length_max);
        let message = reader.read(stream).await?;
        if message.tag == b'E' {
            let ErrorFields { code, message, .. } = ErrorFields::parse(&message.payload);
            let (code, message) = (code.unwrap_or_default(), message.unwrap_or_default());
            return Err(WireError::Server { code, message });
        }
        Ok(message)
    }

    /// Returns the text of a notice, unless it repeats one that was just logged.
    fn new_warning(&mut self, notice: &[u8], now: Instant) -> Option<&str> {
        let fields = ErrorFields::parse(notice);
        let parts = [Some(fields.to_error_string()), fields.detail, fields.hint];
        let text = parts.into_iter().flatten().collect::<Vec<_>>().join(" ");
        let is_repeat = |(last, at): &(String, Instant)| *last == text && now < *at + REPEAT_WARNING_AFTER;
        if self.last_warning.as_ref().is_some_and(is_repeat) {
            return None;
        }
        Some(&self.last_warning.insert((text, now)).0)
    }
}

/// Returns the field of a `NoticeResponse` with this type byte. A missing field is empty.
pub(crate) fn notice_field(notice: &[u8], kind: u8) -> &[u8] {
    notice.split(|byte| *byte == 0).find_map(|field| field.strip_prefix(&[kind])).unwrap_or_default()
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

#[cfg(test)]
mod tests {
    use super::*;

    fn message(tag: u8, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(payload.len() + 4).expect("a small message");
        [&[tag][..], &length.to_be_bytes(), payload].concat()
    }

    #[tokio::test]
    async fn a_large_message_is_refused_only_during_the_login() {
        let large = message(b'd', &vec![0; LOGIN_MESSAGE_MAX + 1]);
        // The header alone is enough for the refusal.
        let error = Reader::for_login().read(&mut &large[..5]).await.expect_err("it is too large");
        assert!(error.to_string().contains("too large"), "{error}");
        let read = Reader::for_session().read(&mut &large[..]).await.expect("it is accepted");
        assert_eq!(read.payload.len(), LOGIN_MESSAGE_MAX + 1);
    }

    #[tokio::test]
    async fn the_reader_does_not_keep_the_buffer_of_a_row() {
        let mut reader = Reader::for_session();
        let row = reader.read(&mut &message(b'd', &vec![0; 100_000])[..]).await.expect("a row");
        assert!(row.payload.is_unique());
    }

    #[tokio::test]
    async fn notices_are_skipped_and_errors_are_returned() {
        // Before the login is complete, the text can be in the server's encoding.
        let input = [message(b'N', b"Mlate\0\0"), message(b'E', b"C28000\0Mr\xF4le\0\0")].concat();
        let (mut reader, mut input) = (Reader::for_login(), &input[..]);
        for expected in ["r\u{FFFD}le (SQLSTATE 28000)", "the server closed the connection"] {
            assert_eq!(reader.read(&mut input).await.expect_err("an error").to_string(), expected);
        }
    }

    #[test]
    fn a_repeated_warning_is_logged_once_a_minute() {
        let (mut reader, start) = (Reader::for_session(), Instant::now());
        let (notice, text) = (b"C01000\0Mlate\0DWhy.\0HFix.\0\0", "late (SQLSTATE 01000) Why. Fix.");
        assert_eq!(reader.new_warning(b"Mother\0\0", start), Some("other"));
        assert_eq!(reader.new_warning(notice, start), Some(text));
        assert_eq!(reader.new_warning(notice, start + REPEAT_WARNING_AFTER / 2), None);
        assert_eq!(reader.new_warning(notice, start + REPEAT_WARNING_AFTER), Some(text));
    }
}
