//! What the values of single keys have to look like: in words what is wrong, or none where the key says what is expected.

use std::net::SocketAddr;

pub(super) fn not_empty(text: &str) -> Result<(), String> {
    if text.is_empty() { Err("it is empty".to_owned()) } else { Ok(()) }
}

pub(super) fn short(text: &str) -> Result<(), String> {
    if text.len() > 255 { Err(format!("it has {} bytes", text.len())) } else { Ok(()) }
}

/// PostgreSQL manual, "Replication Slots": "Slot names may only contain lower-case letters, numbers,
/// and the underscore character"; and `NAMEDATALEN`.
pub(super) fn slot_name(text: &str) -> Result<(), String> {
    let fits = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_';
    let good = (1..=63).contains(&text.len()) && text.bytes().all(fits);
    if good { Ok(()) } else { Err(String::new()) }
}

pub(super) fn publication_name(text: &str) -> Result<(), String> {
    let good = (1..=63).contains(&text.len()) && !text.contains('\0');
    if good { Ok(()) } else { Err(String::new()) }
}

pub(super) fn table_name(text: &str) -> Result<(), String> {
    text.parse::<postrider_postgres::TableName>().map(drop).map_err(|_| String::new())
}

pub(super) fn template(text: &str) -> Result<(), String> {
    text.parse::<postrider_relay::Template>().map(drop).map_err(wrong)
}

pub(super) fn short_template(text: &str) -> Result<(), String> {
    short(text)?;
    template(text)
}

pub(super) fn table_route(text: &str) -> Result<(), String> {
    text.parse::<super::outbox::Route>().map(drop)
}

pub(super) fn column_default(text: &str) -> Result<(), String> {
    super::outbox::column_default(text).map(drop)
}

pub(super) fn extra(text: &str) -> Result<(), String> {
    text.parse::<postrider_relay::Extra>().map(drop).map_err(wrong)
}

pub(super) fn header(text: &str) -> Result<(), String> {
    text.parse::<postrider_relay::HeaderTemplate>().map(drop).map_err(wrong)
}

pub(super) fn type_name(text: &str) -> Result<(), String> {
    super::split_type_name(text).map(drop).ok_or_else(String::new)
}

pub(super) fn column_text(text: &str) -> Result<(), String> {
    match text.split_once('=') {
        Some((column, _)) if !column.trim().is_empty() => Ok(()),
        _ => Err(String::new()),
    }
}

/// A name of Postgres, or the path to a member of a JSON column.
pub(super) fn column_name(text: &str) -> Result<(), String> {
    let text = text.split("->").next().unwrap_or_default();
    if text.len() > 63 || text.contains('\0') { Err(format!("it has {} bytes", text.len())) } else { Ok(()) }
}

pub(super) fn postgres_url(text: &str) -> Result<(), String> {
    postrider_postgres::Server::parse(text).map(drop).map_err(wrong)
}

pub(super) fn rabbitmq_url(text: &str) -> Result<(), String> {
    postrider_rabbitmq::Endpoint::parse(text).map(drop).map_err(wrong)
}

pub(super) fn management_url(text: &str) -> Result<(), String> {
    crate::http_client::management::Management::parse(text).map(drop)
}

/// What is wrong, without "read the …:" in front: the key is named already.
fn wrong(error: impl std::error::Error) -> String {
    let text = error.to_string();
    match text.split_once(": ") {
        Some((before, wrong)) if before.starts_with("read the ") => wrong.to_owned(),
        _ => text,
    }
}

pub(super) fn age_or_empty(text: &str) -> Result<(), String> {
    if text.is_empty() { Ok(()) } else { crate::config::age::age(text).map(drop).map_err(|_| String::new()) }
}

/// Names are resolved when the address is bound; here only the form counts.
pub(super) fn listen(text: &str) -> Result<(), String> {
    let host_and_port = || {
        let (host, port) = text.rsplit_once(':')?;
        (!host.is_empty() && !host.contains(':')).then_some(())?;
        port.parse::<u16>().ok()
    };
    let good = text.is_empty() || text.parse::<SocketAddr>().is_ok() || host_and_port().is_some();
    if good { Ok(()) } else { Err(String::new()) }
}
