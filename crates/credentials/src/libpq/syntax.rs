//! Splits a URL or a `key=value` string into parameters (PostgreSQL manual, "Connection Strings").
//!
//! A badly escaped password can spill into other parts of the string. Such input is rejected without quoting it.

use super::dialects::{self, Pairs};
use super::error::UrlError;
use super::parameters::parameter_names;

const EXPECTED: &str = "expected postgres://user:password@host:port/database, or name=value pairs \
    separated by spaces (not semicolons)";
const UNKNOWN_NEAR_PASSWORD: &str = "it has an unknown parameter, which is not shown because it may be part \
    of the password; percent-encode the password in a URL, or put it in single quotes otherwise";

/// Returns the parameters in order, under libpq's names.
pub(super) fn parse(text: &str) -> Result<Pairs, UrlError> {
    let text = text.trim();
    let is_jdbc = text.starts_with("jdbc:");
    let (pairs, tail) = match text.trim_start_matches("jdbc:").split_once("://") {
        Some((scheme, rest)) if !scheme.contains('=') => {
            // SQLAlchemy appends its driver, as in `postgresql+psycopg`.
            if !matches!(scheme.split('+').next(), Some("postgres" | "postgresql")) {
                return Err(UrlError::Syntax("expected a URL that begins with postgres:// or postgresql://"));
            }
            (url(rest, is_jdbc)?, &rest[query_start(rest)..])
        }
        _ => (keywords(text)?, text),
    };
    for (name, value) in &pairs {
        if !name.ends_with("password") && mentions_password(value) {
            return Err(UrlError::Syntax(EXPECTED));
        }
        if !is_known(name)
            && (tail.contains('@')
                || mentions_password(&tail[..tail.rfind(name).unwrap_or(tail.len())])
                || !name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_'))
        {
            return Err(UrlError::Syntax(UNKNOWN_NEAR_PASSWORD));
        }
    }
    dialects::translate(&pairs, is_jdbc)
}

fn is_known(name: &str) -> bool {
    parameter_names().any(|(known, _)| known == name) || dialects::is_known(name)
}

fn mentions_password(text: &str) -> bool {
    let text = percent_encoding::percent_decode_str(text)
        .decode_utf8_lossy()
        .to_ascii_lowercase()
        .replace(char::is_whitespace, "");
    text.contains("password=") || text.contains("pwd=")
}

/// The offset of the `?` that starts the query in a URL without its scheme, or the length if there is none.
///
/// As in libpq, a `?` before the `@` belongs to the password. The exception is one that a known parameter
/// follows, as in `host?user=a@b`.
pub fn query_start(url: &str) -> usize {
    let login_end = url.split('/').next().and_then(|authority| authority.rfind('@')).unwrap_or(0);
    let starts_query = |at: &usize| {
        *at >= login_end || url[at + 1..].split_once('=').is_some_and(|(name, _)| is_known(name))
    };
    url.match_indices('?').map(|(at, _)| at).find(starts_query).unwrap_or(url.len())
}

/// Parses `[user[:password]@][host[:port],…][/database][?name=value&…]`.
fn url(rest: &str, is_jdbc: bool) -> Result<Pairs, UrlError> {
    let mut settings = Vec::new();
    let mut set = |name: &str, value: &str| -> Result<(), UrlError> {
        settings.push((name.to_owned(), percent_decoded(value)?));
        Ok(())
    };
    let (rest, query) = rest.split_at(query_start(rest));
    let query = query.trim_start_matches('?');
    // JDBC uses form encoding.
    let query = if is_jdbc { &query.replace('+', "%20") } else { query };
    let (authority, database) = rest.split_once('/').unwrap_or((rest, ""));
    if database.contains('@') {
        // Otherwise part of the password would be parsed as the host and appear in error messages.
        return Err(UrlError::Syntax(
            "there is an @ after the first /: in a password write / as %2F and @ as %40",
        ));
    }
    let (login, hosts) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (user, password) = login.split_once(':').map_or((login, None), |(u, p)| (u, Some(p)));
    if !user.is_empty() {
        set("user", user)?;
    }
    if let Some(password) = password {
        set("password", password)?;
    }
    if !hosts.is_empty() {
        let pairs = hosts.split(',').map(host_and_port).collect::<Result<Vec<_>, _>>()?;
        set("host", &pairs.iter().map(|(host, _)| *host).collect::<Vec<_>>().join(","))?;
        if pairs.iter().any(|(_, port)| !port.is_empty()) {
            set("port", &pairs.iter().map(|(_, port)| *port).collect::<Vec<_>>().join(","))?;
        }
    }
    if !database.is_empty() {
        set("dbname", database)?;
    }
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) =
            pair.split_once('=').ok_or(UrlError::Syntax("a query parameter has no = sign"))?;
        set(&percent_decoded(name)?, value)?;
    }
    Ok(settings)
}

fn host_and_port(entry: &str) -> Result<(&str, &str), UrlError> {
    if let Some(bracketed) = entry.strip_prefix('[') {
        let (host, rest) =
            bracketed.split_once(']').ok_or(UrlError::Syntax("a [ in the host list is not closed"))?;
        return match rest.strip_prefix(':') {
            Some(port) => Ok((host, port)),
            None if rest.is_empty() => Ok((host, "")),
            None => Err(UrlError::Syntax("expected : or , after ] in the host list")),
        };
    }
    Ok(entry.split_once(':').unwrap_or((entry, "")))
}

fn percent_decoded(text: &str) -> Result<String, UrlError> {
    let starts_with_hex = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    if !text.split('%').skip(1).all(starts_with_hex) {
        return Err(UrlError::Syntax("a % is not followed by two hexadecimal digits (write %25)"));
    }
    match percent_encoding::percent_decode_str(text).decode_utf8() {
        Ok(decoded) if !decoded.contains('\0') => Ok(decoded.into_owned()),
        _ => Err(UrlError::Syntax("percent-encoded text must be UTF-8 without %00")),
    }
}

/// Parses `name = value` pairs separated by white space. Values can use single quotes and backslash escapes.
fn keywords(text: &str) -> Result<Pairs, UrlError> {
    let mut settings = Vec::new();
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let (name, tail) = rest.split_once('=').ok_or(UrlError::Syntax(EXPECTED))?;
        let name = name.trim_end();
        if name.is_empty() || name.contains(char::is_whitespace) {
            return Err(UrlError::Syntax(EXPECTED));
        }
        let (value, tail) = value(tail.trim_start())?;
        settings.push((name.to_owned(), value));
        rest = tail.trim_start();
    }
    Ok(settings)
}

fn value(text: &str) -> Result<(String, &str), UrlError> {
    let quoted = text.starts_with('\'');
    let mut value = String::new();
    let mut chars = text.char_indices().skip(usize::from(quoted));
    while let Some((at, c)) = chars.next() {
        match c {
            '\\' => value.extend(chars.next().map(|(_, escaped)| escaped)),
            '\'' if quoted => return Ok((value, &text[at + 1..])),
            c if !quoted && c.is_whitespace() => return Ok((value, &text[at..])),
            c => value.push(c),
        }
    }
    if quoted { Err(UrlError::Syntax("a quoted value is not closed")) } else { Ok((value, "")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> String {
        match parse(text) {
            Ok(list) => {
                list.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
            }
            Err(e) => e.to_string(),
        }
    }

    #[test]
    fn all_forms_are_parsed() {
        for (text, expected) in [
            ("postgres://u:p@h:5433/d", "user=u password=p host=h port=5433 dbname=d"),
            ("postgresql://h", "host=h"),
            ("postgres:///d?host=/run/pg&user=u", "dbname=d host=/run/pg user=u"),
            ("postgres://%2Frun%2Fpg:5433/d", "host=/run/pg port=5433 dbname=d"),
            ("postgres://a,b:2,[::1]:3/d", "host=a,b,::1 port=,2,3 dbname=d"),
            ("postgres://u%40x:p%3A%2F%25@h/d%20e", "user=u@x password=p:/% host=h dbname=d e"),
            ("postgres://u:p@q@h/d", "user=u password=p@q host=h dbname=d"),
            (
                "postgres://h/d?sslmode=verify-full&options=-c%20a=b",
                "host=h dbname=d sslmode=verify-full options=-c a=b",
            ),
            ("host=h port = 5 password='a b\\'c' user=x\\ y", "host=h port=5 password=a b'c user=x y"),
            ("host=h password=''", "host=h password="),
            ("", ""),
            ("postgres://u:a?Secret=1@h/d", "user=u password=a?Secret=1 host=h dbname=d"),
            ("postgres://h?user=a@b", "host=h user=a@b"),
            ("password=a://b", "password=a://b"),
            ("jdbc:postgresql://h?password=a+b&ssl=true", "host=h password=a b sslmode=verify-full"),
            ("jdbc:postgresql://h?sslmode=require&ssl=true&currentSchema=s", "host=h sslmode=require"),
            ("postgresql+asyncpg://h?ssl=verify-ca", "host=h sslmode=verify-ca"),
            ("postgresql://h?schema=public&sslcert=ca.pem", "host=h sslrootcert=ca.pem"),
            ("postgresql://h?sslaccept=strict", "sslrootcert=system host=h sslmode=verify-full"),
        ] {
            assert_eq!(read(text), expected, "{text}");
        }
    }

    #[test]
    fn errors_do_not_quote_the_input() {
        for text in [
            "mysql://u:hunter2@h/d",
            "postgres://u:hunter2%@h/d",
            "postgres://u:hunter2%zz@h/d",
            "postgres://u:hunter2%ff@h/d",
            "postgres://u:hunter2@[::1/d",
            "postgres://u:hunter2@h/d?sslmode",
            "hunter2",
            "host=h;password=hunter2",
            "password=a hunter2=b",
            "postgres://u:1/a?hunter2=1@h/d",
            "postgres://h?password=a&hunter2=b",
            "password='hunter2",
        ] {
            let error = parse(text).expect_err(text).to_string();
            assert!(error.starts_with("read the connection string: "), "{error}");
            assert!(!error.contains("hunter2"), "{error}");
        }
    }
}
