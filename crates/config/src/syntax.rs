//! Syntax checks for the values of individual keys.
//!
//! An error describes what is wrong. It is empty if the key's `expected` text says enough.

use std::net::SocketAddr;

use crate::management_url::ManagementUrl;
use crate::{age, split_type_name};

/// Fails with an empty error unless `is_valid`.
fn require(is_valid: bool) -> Result<(), String> {
    if is_valid { Ok(()) } else { Err(String::new()) }
}

pub(crate) fn not_empty(text: &str) -> Result<(), String> {
    if text.is_empty() { Err("it is empty".to_owned()) } else { Ok(()) }
}

pub(crate) fn short(text: &str) -> Result<(), String> {
    if text.len() > 255 { Err(format!("it has {} bytes", text.len())) } else { Ok(()) }
}

/// PostgreSQL manual, "Replication Slots": "Slot names may only contain lower-case letters, numbers,
/// and the underscore character"; and `NAMEDATALEN`.
pub(crate) fn slot_name(text: &str) -> Result<(), String> {
    let allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_';
    require((1..=63).contains(&text.len()) && text.bytes().all(allowed))
}

pub(crate) fn publication_name(text: &str) -> Result<(), String> {
    require((1..=63).contains(&text.len()) && !text.contains('\0'))
}

pub(crate) fn table_name(text: &str) -> Result<(), String> {
    require(text.parse::<postrider_postgres::TableName>().is_ok())
}

/// Accepts any text that parses as a `T`.
pub(crate) fn parses<T: std::str::FromStr<Err: std::fmt::Display>>(text: &str) -> Result<(), String> {
    text.parse::<T>().map(drop).map_err(without_context)
}

pub(crate) fn short_template(text: &str) -> Result<(), String> {
    short(text)?;
    parses::<postrider_relay::Template>(text)
}

pub(crate) fn topic_pattern(text: &str) -> Result<(), String> {
    if postrider_relay::has_literal_wildcard(text) {
        return Err("* and # stand for whole words, so put a dot before and after them".to_owned());
    }
    short(text)
}

pub(crate) fn type_name(text: &str) -> Result<(), String> {
    require(split_type_name(text).is_some())
}

pub(crate) fn row_filter(text: &str) -> Result<(), String> {
    let column = text.split_once('=').map(|(column, _)| column.trim());
    if column.map_or(text.contains(['<', '>']), |column| column.ends_with(['!', '<', '>'])) {
        return Err("a filter can test only for equality, so write one for each value to publish".to_owned());
    }
    require(column.is_some_and(|column| !column.is_empty()))
}

/// Accepts a column name, optionally followed by a JSON path.
pub(crate) fn column_name(text: &str) -> Result<(), String> {
    let text = text.split("->").next().unwrap_or_default();
    if text.len() > 63 || text.contains('\0') { Err(format!("it has {} bytes", text.len())) } else { Ok(()) }
}

pub(crate) fn postgres_url(text: &str) -> Result<(), String> {
    postrider_postgres::Server::parse(text).map(drop).map_err(without_context)
}

pub(crate) fn rabbitmq_url(text: &str) -> Result<(), String> {
    postrider_rabbitmq::Endpoint::parse(text).map(drop).map_err(without_context)
}

pub(crate) fn management_url(text: &str) -> Result<(), String> {
    ManagementUrl::parse(text).map(drop)
}

/// Strips the "read the …:" prefix from an error, because the caller names the key instead.
pub(crate) fn without_context(error: impl std::fmt::Display) -> String {
    let text = error.to_string();
    match text.split_once(": ") {
        Some((context, cause)) if context.starts_with("read the ") => cause.to_owned(),
        _ => text,
    }
}

pub(crate) fn age_or_empty(text: &str) -> Result<(), String> {
    require(text.is_empty() || age::age(text).is_ok())
}

/// Checks only the syntax. Host names are resolved when the address is bound.
pub(crate) fn listen(text: &str) -> Result<(), String> {
    let is_host_and_port =
        text.split_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok());
    require(text.is_empty() || text.parse::<SocketAddr>().is_ok() || is_host_and_port)
}
