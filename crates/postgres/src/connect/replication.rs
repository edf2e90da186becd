//! A replication connection, which tokio-postgres does not support (PostgreSQL manual, "Streaming Replication
//! Protocol").

use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use pgwire_replication::protocol::framing::write_query;
use postgres_protocol::message::frontend;
use tokio::time::timeout;

use super::admin::Admin;
use super::authentication::{Expected, Login};
use super::encoding::Encoding;
use super::session_settings;
use super::socket::Socket;
use super::wire::{self, Reader, WireError};

/// How long to wait for a walsender to exit. A proxy may keep the connection open for longer.
const EXIT_TIMEOUT: Duration = Duration::from_millis(250);

/// The values of a result row in text format.
pub(crate) type TextRow = Vec<Option<Bytes>>;

/// A walsender session that is not streaming. The caller applies timeouts, and drops the connection after one.
pub(crate) struct ReplicationConnection {
    socket: Socket,
    reader: Reader,
    /// The walsender's pid.
    pub(crate) pid: i32,
}

impl ReplicationConnection {
    /// Logs in to the address that `admin` is connected to, with the same encryption.
    pub(crate) async fn open(admin: &Admin) -> Result<Self, WireError> {
        let (server, endpoint) = (&admin.0.server, &admin.0.endpoint);
        let secrets = server.secrets(endpoint).await.map_err(WireError::connection)?;
        let (mut socket, hash) =
            endpoint.open(server.keepalive, secrets.tls.as_ref()).await.map_err(WireError::connection)?;
        let pinned = session_settings::for_replication(admin.0.version);
        let options = server.options_with(&format!("{pinned} {}", admin.0.timeouts.for_replication()));
        let parameters = [
            ("user", server.user.as_str()),
            ("database", &server.database),
            ("replication", "database"),
            ("client_encoding", "UTF8"),
            ("application_name", &server.application_name),
            ("options", &options),
        ];
        wire::send(&mut socket, |out| frontend::startup_message(parameters, out)).await?;
        let (user, password) = (&server.user, secrets.password.as_deref());
        let login = Login { user, password, channel_binding: server.channel_binding, hash };
        let mut connection = Self { socket, reader: Reader::for_login(), pid: 0 };
        connection.authenticate(&login).await?;
        connection.read_result().await?;
        connection.reader = Reader::for_session();

        // The pid in `BackendKeyData` may be that of a proxy.
        let rows = connection.query("select pg_catalog.pg_backend_pid()").await?;
        let pid = rows.first().and_then(|row| str::from_utf8(row.first()?.as_deref()?).ok()?.parse().ok());
        connection.pid = pid.ok_or_else(|| WireError::connection("pg_backend_pid() gave no number"))?;
        if admin.0.encoding == Encoding::SqlAscii {
            // With UTF8, one invalid byte would block the stream forever. This way the event is quarantined instead.
            connection.query("set client_encoding = 'SQL_ASCII'").await?;
        }
        Ok(connection)
    }

    /// Runs an SQL statement or a replication command. The connection cannot be used after an error.
    pub(crate) async fn query(&mut self, statement: &str) -> Result<Vec<TextRow>, WireError> {
        write_query(&mut self.socket, statement).await?;
        self.read_result().await
    }

    /// Runs a statement, passes the body of each notice to `on_notice`, and ends the session. The server closes the connection
    /// only when the walsender has exited, so the session's slots and its place among the walsenders are then free.
    pub(crate) async fn read_notices(
        mut self,
        statement: &str,
        mut on_notice: impl FnMut(&[u8]),
    ) -> Result<(), WireError> {
        write_query(&mut self.socket, statement).await?;
        let result = loop {
            match self.reader.read_with_notices(&mut self.socket).await {
                Ok(message) if message.tag == b'N' => on_notice(&message.payload),
                Ok(message) if message.tag == b'Z' => break Ok(()),
                Ok(_) => {}
                Err(error) => break Err(error),
            }
        };
        let terminate = |out: &mut BytesMut| {
            frontend::terminate(out);
            Ok(())
        };
        if wire::send(&mut self.socket, terminate).await.is_ok() {
            let closed = async { while self.reader.read_with_notices(&mut self.socket).await.is_ok() {} };
            timeout(EXIT_TIMEOUT, closed).await.ok();
        }
        result
    }

    /// Runs `START_REPLICATION`, and returns the socket once the server has begun to stream.
    pub(crate) async fn start_replication(mut self, command: &str) -> Result<Socket, WireError> {
        write_query(&mut self.socket, command).await?;
        while !self.reader.read(&mut self.socket).await?.is_copy_both_response() {}
        Ok(self.socket)
    }

    /// Collects the `DataRow` messages up to `ReadyForQuery`.
    async fn read_result(&mut self) -> Result<Vec<TextRow>, WireError> {
        let mut rows = Vec::new();
        loop {
            let message = self.reader.read(&mut self.socket).await?;
            match message.tag {
                b'D' => rows.push(parse_row(message.payload)?),
                b'Z' => return Ok(rows),
                _ => {}
            }
        }
    }

    async fn authenticate(&mut self, login: &Login<'_>) -> Result<(), WireError> {
        let mut next = Some(Expected::Method);
        while let Some(expected) = next {
            let request = self.reader.read(&mut self.socket).await?;
            let mut answer = BytesMut::new();
            next = login.answer(expected, &request, &mut answer)?;
            wire::send(&mut self.socket, |out| {
                *out = answer;
                Ok(())
            })
            .await?;
        }
        Ok(())
    }
}

fn parse_row(mut body: Bytes) -> Result<TextRow, WireError> {
    let columns = body.try_get_u16()?;
    let value = |_| match usize::try_from(body.try_get_i32()?) {
        Ok(length) => Ok(Some(wire::take(&mut body, length)?)),
        // A length of -1 means NULL.
        Err(_) => Ok(None),
    };
    (0..columns).map(value).collect()
}
