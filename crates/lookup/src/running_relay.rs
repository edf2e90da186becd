//! Finds out whether a relay is active, and sends requests to its HTTP server.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use postrider_config::{Config, Http, Secret};
use postrider_postgres::{Admin, Error, RelayTarget, preflight};
use postrider_relay::Lsn;
use reqwest::RequestBuilder;
use serde::{Deserialize, Serialize};

use crate::http_client;

/// The part of a relay's status that names its outstanding events.
#[derive(Deserialize)]
struct Progress {
    slot: String,
    unacknowledged: Option<Unacknowledged>,
}

/// Asks the relay at `http.listen`, if there is one, which events it has not completed.
pub async fn outstanding_events(config: &Config) -> Option<Outstanding> {
    let (_, body) = fetch(&config.http, &relay_address(config).ok()?, "/status").await.ok()?;
    let progress = serde_json::from_str::<Progress>(&body).ok()?;
    let answer = progress.unacknowledged.filter(|_| progress.slot == config.postgres.slot)?;
    Some(Outstanding { origin: answer.origin, read: answer.read.parse().ok()?, ids: answer.ids })
}

/// Derives the address of the local relay from `http.listen`.
pub fn relay_address(config: &Config) -> Result<String, String> {
    let listen = &config.http.listen;
    if listen.is_empty() {
        return Err("http.listen is empty, so the relay cannot be contacted".to_owned());
    }
    let address = reachable(listen);
    if address.ends_with(":0") {
        return Err("http.listen has port 0: see the relay's log for the actual port".to_owned());
    }
    Ok(address)
}

/// Replaces a wildcard address with the loopback address.
fn reachable(listen: &str) -> String {
    match listen.parse::<SocketAddr>() {
        Ok(address) if address.ip().is_unspecified() => format!("127.0.0.1:{}", address.port()),
        _ => listen.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_listen_address_becomes_loopback() {
        for (listen, expected) in [
            ("127.0.0.1:9465", "127.0.0.1:9465"),
            ("0.0.0.0:9465", "127.0.0.1:9465"),
            ("[::]:9465", "127.0.0.1:9465"),
            ("relay.internal:80", "relay.internal:80"),
        ] {
            assert_eq!(reachable(listen), expected);
        }
    }
}

/// Whether a relay holds the slot or the lease.
pub async fn has_active_relay(admin: &Admin, target: &RelayTarget) -> Result<bool, Error> {
    Ok(preflight::inspect(admin, target).await?.source().is_active())
}

/// A running relay's statement that every event below `read` is complete, unless its outbox row has one of the `ids`.
#[derive(Clone, Debug)]
pub struct Outstanding {
    /// The result of `preflight::source_identity` in the relay's session.
    pub origin: String,
    /// The position up to which the relay has read.
    pub read: Lsn,
    /// The ids of the outstanding events.
    pub ids: Vec<String>,
}

const FETCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Fetches `path` from a running relay, using the configured token. Returns the status code and the body.
pub async fn fetch(http: &Http, address: &str, path: &str) -> std::io::Result<(u16, String)> {
    let request = request(http, address, path)?;
    let exchange = async {
        let response = http_client::send(request).await?;
        Ok((response.status().as_u16(), http_client::text(response).await?))
    };
    tokio::time::timeout(FETCH_TIMEOUT, exchange).await?
}

/// A request for `path` to the relay at `address`. It carries the current token if `http.token_file` is set.
pub fn request(http: &Http, address: &str, path: &str) -> std::io::Result<RequestBuilder> {
    let request = http_client::client(None)?.get(format!("http://{address}{path}"));
    let Some(file) = &http.token_file else { return Ok(request) };
    Ok(request.bearer_auth(load_token(file)?.expose()))
}

/// Like [`read_token`], but an error names the key and the file.
pub fn load_token(path: &Path) -> io::Result<Secret> {
    read_token(path).map_err(|error| {
        io::Error::new(error.kind(), format!("read http.token_file {}: {error}", path.display()))
    })
}

/// Reads and trims the token, which must be valid in a header (RFC 6750, section 2.1).
pub fn read_token(path: &Path) -> io::Result<Secret> {
    let text = postrider_credentials::read_text(path)?;
    let token = text.trim();
    if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        let message =
            "expected a token of visible ASCII characters without spaces; `openssl rand -hex 32` makes one";
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    Ok(Secret::new(token))
}

/// Every event that was committed below `read` is delivered or stored, unless `ids` has the id of its outbox row.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Unacknowledged {
    /// Identifies the server, the database and the source that `read` belongs to.
    pub origin: String,
    /// The position up to which the relay has read.
    pub read: String,
    /// The ids of the outbox rows whose events are still outstanding.
    pub ids: Vec<String>,
}
