//! The reader's side of `/events`.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::{Filter, IDLE};

/// How long the relay may take to answer.
const HEAD_LIMIT: Duration = Duration::from_secs(5);
/// A relay that has said nothing for so long is gone, or cut off: it speaks every [`IDLE`].
const SILENCE_MAX: Duration = IDLE.saturating_mul(3);
/// No answer's head is longer.
const HEAD_BYTES_MAX: usize = 64 << 10;

/// A stream of events.
#[derive(Debug)]
pub(crate) struct Client {
    stream: TcpStream,
    /// What has come and was not handed on.
    bytes: Vec<u8>,
}

impl Client {
    /// Asks the relay at this address for the events that the filter takes, with a header line if there is a token. An
    /// error says why it does not answer as one.
    pub(crate) async fn open(address: &str, filter: &Filter, authorization: &str) -> Result<Self, String> {
        let query = filter.query();
        let path = if query.is_empty() { "/events".to_owned() } else { format!("/events?{query}") };
        let answer = timeout(HEAD_LIMIT, Self::ask(address, &path, authorization)).await;
        let failed = |error: std::io::Error| format!("no relay answers on http://{address}: {error}");
        let (mut client, head) =
            answer.map_err(|_| failed(std::io::ErrorKind::TimedOut.into()))?.map_err(failed)?;
        match head.split(' ').nth(1).unwrap_or_default() {
            "200" => Ok(client),
            "401" => Err(format!(
                "the relay on http://{address} wants a token: set http.token_file as it is set there"
            )),
            "404" => {
                Err(format!("the relay on http://{address} has no /events: it is older than this command"))
            }
            code => {
                let why = timeout(HEAD_LIMIT, client.rest()).await.unwrap_or_default();
                let why = why.lines().next().unwrap_or_default().to_owned();
                Err(format!("http://{address}/events answers {code}: {why}"))
            }
        }
    }

    async fn ask(address: &str, path: &str, authorization: &str) -> std::io::Result<(Self, String)> {
        let mut stream = TcpStream::connect(address).await?;
        // Version 1.0: the body comes as it is, and ends with the connection.
        let request = format!("GET {path} HTTP/1.0\r\nHost: {address}\r\n{authorization}\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut client = Self { stream, bytes: Vec::new() };
        loop {
            if let Some(end) = client.bytes.windows(4).position(|four| four == b"\r\n\r\n") {
                let head = String::from_utf8_lossy(&client.bytes[..end]).into_owned();
                client.bytes.drain(..end + 4);
                return Ok((client, head));
            }
            if client.stream.read_buf(&mut client.bytes).await? == 0 || client.bytes.len() > HEAD_BYTES_MAX {
                return Err(std::io::Error::other("it does not speak HTTP"));
            }
        }
    }

    async fn rest(&mut self) -> String {
        let mut text = std::mem::take(&mut self.bytes);
        // What came until then is enough.
        let _ = (&mut self.stream).take(4096).read_to_end(&mut text).await;
        String::from_utf8_lossy(&text).into_owned()
    }

    /// The next whole lines, all that are there; an error says how the relay went away. Cancel safe.
    pub(crate) async fn lines(&mut self) -> std::io::Result<String> {
        loop {
            if let Some(end) = self.bytes.iter().rposition(|byte| *byte == b'\n') {
                let rest = self.bytes.split_off(end + 1);
                let lines = std::mem::replace(&mut self.bytes, rest);
                return String::from_utf8(lines).map_err(std::io::Error::other);
            }
            let read = timeout(SILENCE_MAX, self.stream.read_buf(&mut self.bytes)).await;
            if read.map_err(|_| std::io::Error::other("it says nothing any more"))?? == 0 {
                return Err(std::io::Error::other("it has closed the connection"));
            }
        }
    }
}
