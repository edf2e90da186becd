//! The client for `/events`, used by `postrider tail`.

use std::io;
use std::time::Duration;

use postrider_lookup::http_client;
use reqwest::{RequestBuilder, Response};
use tokio::time::timeout;

use super::KEEPALIVE_INTERVAL;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The connection counts as dead after three missed keepalives.
const READ_TIMEOUT: Duration = KEEPALIVE_INTERVAL.saturating_mul(3);

/// An open `/events` stream.
#[derive(Debug)]
pub struct Client {
    response: Response,
    /// Received bytes that do not form a complete line yet.
    partial: Vec<u8>,
}

impl Client {
    /// Subscribes with `request`, which asks the relay at `address` for `/events`.
    pub async fn open(address: &str, request: RequestBuilder) -> Result<Self, String> {
        let response = timeout(RESPONSE_TIMEOUT, http_client::send(request))
            .await
            .unwrap_or_else(|elapsed| Err(elapsed.into()))
            .map_err(|error| format!("no relay answers on http://{address}: {error}"))?;
        match response.status().as_u16() {
            200 => Ok(Self { response, partial: Vec::new() }),
            401 => Err(format!(
                "the relay on http://{address} requires a token: set http.token_file to the file that it uses"
            )),
            404 => {
                Err(format!("the relay on http://{address} has no /events: it is older than this command"))
            }
            code => {
                let body = timeout(RESPONSE_TIMEOUT, http_client::text(response)).await;
                let body = body.ok().and_then(Result::ok).unwrap_or_default();
                let first_line = body.lines().next().unwrap_or_default();
                Err(format!("http://{address}/events answers {code}: {first_line:.4096}"))
            }
        }
    }

    /// Waits for one or more complete lines. Cancel safe.
    pub async fn lines(&mut self) -> io::Result<String> {
        loop {
            if let Some(end) = self.partial.iter().rposition(|byte| *byte == b'\n') {
                let rest = self.partial.split_off(end + 1);
                let lines = std::mem::replace(&mut self.partial, rest);
                return String::from_utf8(lines).map_err(io::Error::other);
            }
            match timeout(READ_TIMEOUT, self.response.chunk()).await {
                Ok(Ok(Some(chunk))) => self.partial.extend_from_slice(&chunk),
                Ok(Ok(None) | Err(_)) => return Err(io::Error::other("it has closed the connection")),
                Err(_) => return Err(io::Error::other("it has stopped responding")),
            }
        }
    }
}
