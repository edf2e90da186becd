//! Builds server URLs with percent-encoded components.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// Everything except the unreserved characters of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// The URL of a PostgreSQL database.
pub(crate) fn postgres(user: &str, password: &str, port: u16, database: &str) -> String {
    let [user, password, database] = [user, password, database].map(encoded);
    format!("postgres://{user}:{password}@127.0.0.1:{port}/{database}")
}

/// The URL of a RabbitMQ vhost.
pub(crate) fn rabbitmq(
    scheme: &str,
    user: &str,
    password: &str,
    host: &str,
    port: u16,
    vhost: &str,
) -> String {
    let [user, password, vhost] = [user, password, vhost].map(encoded);
    format!("{scheme}://{user}:{password}@{host}:{port}/{vhost}")
}

fn encoded(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}
