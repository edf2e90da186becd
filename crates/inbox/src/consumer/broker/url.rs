//! Connects to the broker that a URL names. `tests/urls.json` has the rules that all libraries share.

use std::io;
use std::time::Duration;

use lapin::tcp::OwnedTLSConfig;
use lapin::types::LongString;
use lapin::{Connection, ConnectionProperties};
use url::{Host, Url};

use crate::consumer::errors::BoxError;

/// How long to wait for one broker before trying the next.
const BROKER_TIMEOUT: Duration = Duration::from_secs(10);

const FORM: &str = "the broker's URL must have the form amqp://user:password@host:port/vhost";

/// Connects to `url` like [`Connection::connect_with_config`]. The connection has TCP keepalives, and can receive
/// messages whose properties are not UTF-8.
///
/// # Errors
///
/// The URL is invalid, or the broker is unreachable or refuses the login.
pub async fn connect_broker(
    url: &str,
    properties: ConnectionProperties,
    tls: OwnedTLSConfig,
) -> lapin::Result<Connection> {
    let url = normalize(url).map_err(|reason| io::Error::new(io::ErrorKind::InvalidInput, reason))?;
    postrider_amqp::connect(url.as_str(), properties, tls).await
}

/// Tries each URL of a list in turn.
pub(crate) async fn connect_any(list: &str) -> Result<Connection, BoxError> {
    let properties =
        ConnectionProperties::default().with_connection_name(LongString::from("postrider-inbox"));
    let mut last_error = BoxError::from("no broker is configured");
    for url in split(list) {
        let connecting = connect_broker(&url, properties.clone(), OwnedTLSConfig::default());
        match tokio::time::timeout(BROKER_TIMEOUT, connecting).await {
            Ok(Ok(connection)) => return Ok(connection),
            Ok(Err(error)) => last_error = error.into(),
            Err(late) => last_error = late.into(),
        }
    }
    Err(last_error)
}

/// Splits a list of URLs, and adds a heartbeat with which the broker notices a frozen consumer within 24 seconds.
pub(crate) fn split(list: &str) -> Vec<String> {
    let mut urls: Vec<String> = Vec::new();
    for part in list.split(',') {
        let starts_url = ["amqp://", "amqps://"].iter().any(|scheme| part.trim_start().starts_with(scheme));
        match urls.last_mut() {
            Some(url) if !starts_url => url.extend([",", part]),
            _ => urls.push(part.trim_start().to_owned()),
        }
    }
    for url in urls.iter_mut().filter(|url| !url.contains("heartbeat=")) {
        url.truncate(url.trim_end().len());
        url.push_str(if url.contains('?') { "&heartbeat=8" } else { "?heartbeat=8" });
    }
    urls
}

/// Rewrites a URL so that lapin gives it the usual meaning. An error never quotes the URL, which has a password.
pub(crate) fn normalize(url: &str) -> Result<Url, String> {
    let mut url = Url::parse(url).map_err(|error| format!("{FORM}: {error}"))?;
    if !matches!(url.scheme(), "amqp" | "amqps") || !url.has_authority() {
        return Err(FORM.to_owned());
    }
    match url.host() {
        Some(Host::Domain(name)) if name.contains(',') => {
            return Err("the broker's URL has several hosts: separate complete URLs with commas".to_owned());
        }
        // lapin replaces an address in brackets with localhost, but it decodes a name.
        Some(Host::Ipv6(address)) => {
            let name = address.to_string().replace(':', "%3A");
            url.set_host(Some(&name)).map_err(|error| format!("{FORM}: {error}"))?;
        }
        _ => {}
    }
    if url.path() == "/" {
        url.set_path("/%2f");
    }
    for (name, value) in url.query_pairs() {
        match &*name {
            "heartbeat" | "frame_max" | "channel_max" | "connection_timeout" => {
                value
                    .parse::<u64>()
                    .map_err(|_| format!("{name} in the broker's URL must be a whole number"))?;
            }
            "auth_mechanism" => {}
            "verify" if value == "verify_peer" => {}
            "server_name_indication" if url.host_str() == Some(&value) => {}
            _ => tracing::warn!(
                "the parameter {name:?} in the broker's URL is not supported, and has no effect"
            ),
        }
    }
    Ok(url)
}
