//! Translates the URL parameters of JDBC, `SQLAlchemy` and Prisma to libpq's.
//!
//! Only parameters that are known to be harmless are dropped. Any other is rejected as unknown.

use super::error::{UrlError, invalid};

/// Parameter names with their values, in order.
pub(super) type Pairs = Vec<(String, String)>;

const ALIASES: &[(&str, &str)] = &[
    ("ApplicationName", "application_name"),
    ("connectTimeout", "connect_timeout"),
    ("channelBinding", "channel_binding"),
    ("gssEncMode", "gssencmode"),
    ("sslNegotiation", "sslnegotiation"),
    ("targetServerType", "target_session_attrs"),
    ("keepalives_retries", "keepalives_count"),
    ("ssl", "sslmode"),
];

/// Parameters that only Prisma has.
const PRISMA: &[&str] = &[
    "schema",
    "connection_limit",
    "pool_timeout",
    "socket_timeout",
    "pgbouncer",
    "statement_cache_size",
    "sslaccept",
];

/// Parameters that only tune the JDBC or asyncpg driver.
const DRIVER_TUNING: &[&str] = &[
    "currentSchema",
    "loginTimeout",
    "socketTimeout",
    "tcpKeepAlive",
    "prepareThreshold",
    "reWriteBatchedInserts",
    "stringtype",
    "defaultRowFetchSize",
    "loadBalanceHosts",
    "prepared_statement_cache_size",
];

pub(super) fn is_known(name: &str) -> bool {
    ALIASES.iter().any(|(alias, _)| *alias == name) || PRISMA.contains(&name) || DRIVER_TUNING.contains(&name)
}

pub(super) fn translate(pairs: &Pairs, is_jdbc: bool) -> Result<Pairs, UrlError> {
    let get = |wanted: &str| pairs.iter().rfind(|(name, _)| name == wanted).map(|(_, value)| value.as_str());
    let is_prisma = PRISMA.iter().any(|name| get(name).is_some());
    let mut translated = Vec::new();
    for (name, value) in pairs {
        translated.push(match (name.as_str(), value.as_str()) {
            ("ssl", _) if is_jdbc && get("sslmode").is_some() => continue,
            // The JDBC driver verifies the server with `ssl=true`. libpq only encrypts.
            ("ssl", "true") => ("sslmode", if is_jdbc { "verify-full" } else { "require" }),
            ("ssl", "false") => continue,
            ("targetServerType", "master") => ("target_session_attrs", "primary"),
            // Prisma uses this name for the server's root certificate.
            ("sslcert", path) if is_prisma && get("sslkey").is_none() => ("sslrootcert", path),
            (name, _) if PRISMA.contains(&name) || DRIVER_TUNING.contains(&name) => continue,
            (name, value) => {
                (ALIASES.iter().find(|alias| alias.0 == name).map_or(name, |alias| alias.1), value)
            }
        });
    }
    match get("sslaccept") {
        Some("strict") if get("sslmode") != Some("disable") => {
            // Later pairs win, so this is only the default for the roots.
            translated.insert(0, ("sslrootcert", "system"));
            translated.push(("sslmode", "verify-full"));
        }
        None | Some("strict" | "accept_invalid_certs") => {}
        Some(_) => return Err(invalid("sslaccept", "expected strict or accept_invalid_certs")),
    }
    Ok(translated.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
}
