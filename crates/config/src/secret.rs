//! String types that mask passwords in their `Debug` and `Display` output.

use std::fmt;

use serde::Deserialize;

const MASK: &str = "***";

/// A password.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// Returns the secret. The caller must not log it.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(MASK)
    }
}

/// A URL or connection string whose password is masked when it is printed.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(transparent)]
pub struct SecretUrl(String);

impl SecretUrl {
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// Returns the unmasked text. The caller must not log it.
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Whether the text contains a password.
    pub fn has_password(&self) -> bool {
        !passwords(&self.0).is_empty()
    }
}

impl fmt::Display for SecretUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut rest = 0;
        for (start, end) in passwords(&self.0) {
            f.write_str(&self.0[rest..start])?;
            f.write_str(MASK)?;
            rest = end;
        }
        f.write_str(&self.0[rest..])
    }
}

impl fmt::Debug for SecretUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Returns the byte ranges of the passwords in `text`, in order.
///
/// These are the password in a URL's user information and the value of any parameter whose name ends in
/// `password` (PostgreSQL manual, "Connection Strings"). Ambiguous input is masked generously.
fn passwords(text: &str) -> Vec<(usize, usize)> {
    let index_of = |character| text.find(character).unwrap_or(text.len());
    if index_of('=') <= index_of('@').min(index_of(':')) {
        return keyword_passwords(text);
    }
    let authority = text.find("://").map_or(0, |at| at + 3);
    // The last '@' before the query ends the login, so a password with an unescaped '@' or '/' is masked whole.
    let query = authority + postrider_credentials::libpq::query_start(&text[authority..]);
    let mut found = Vec::new();
    if let Some(at) = text[..query].rfind('@').filter(|at| *at > authority)
        && let Some(colon) = text[authority..at].find(':').map(|colon| authority + colon)
    {
        found.push((colon + 1, at));
    }
    let mut start = query;
    for parameter in text[query..].split_inclusive('&') {
        let end = start + parameter.trim_end_matches('&').len();
        if let Some((name, _)) = text[start..end].split_once('=')
            && is_password(name)
        {
            found.push((start + name.len() + 1, end));
        }
        start += parameter.len();
    }
    found.retain(|(start, end)| start < end);
    found
}

/// Finds the passwords in libpq's keyword/value form, such as `host=a password='it\'s' user=b`.
fn keyword_passwords(text: &str) -> Vec<(usize, usize)> {
    let mut found = Vec::new();
    let mut at = 0;
    while let Some(equals) = text[at..].find('=').map(|equals| at + equals) {
        let name = text[at..equals].trim();
        let value = equals + 1 + (text[equals + 1..].len() - text[equals + 1..].trim_start().len());
        let end = value + value_length(&text[value..]);
        if is_password(name) && value < end {
            found.push((value, end));
        }
        at = end;
    }
    found
}

/// Returns the length of a libpq value, which ends at an unescaped closing quote or space.
fn value_length(text: &str) -> usize {
    let quoted = text.starts_with('\'');
    let mut escaped = false;
    for (at, character) in text.char_indices().skip(usize::from(quoted)) {
        match character {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            '\'' if quoted => return at + 1,
            _ if !quoted && character.is_whitespace() => return at,
            _ => {}
        }
    }
    text.len()
}

fn is_password(name: &str) -> bool {
    percent_encoding::percent_decode_str(name).decode_utf8_lossy().to_ascii_lowercase().ends_with("password")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_masked_in_every_position() {
        for (text, masked) in [
            ("postgres://host/db", "postgres://host/db"),
            ("postgres://app@host/db", "postgres://app@host/db"),
            ("postgres://app:@host/db", "postgres://app:@host/db"),
            ("postgres://app:hunter2@host:5432/db", "postgres://app:***@host:5432/db"),
            ("postgres://app:p@ss/w:rd@host/db", "postgres://app:***@host/db"),
            (
                "postgres://host/db?user=app&password=x%20y&a=b",
                "postgres://host/db?user=app&password=***&a=b",
            ),
            ("postgres://app:x@host/db?sslpassword=y", "postgres://app:***@host/db?sslpassword=***"),
            ("postgres://app:p?w@host/db?a=b", "postgres://app:***@host/db?a=b"),
            ("postgres://host:5432/db?application_name=a@b", "postgres://host:5432/db?application_name=a@b"),
            ("app:hunter2@host", "app:***@host"),
            ("amqp://guest:guest@127.0.0.1:5672/%2f", "amqp://guest:***@127.0.0.1:5672/%2f"),
            ("amqps://[::1]:5671/v", "amqps://[::1]:5671/v"),
            ("host=a password=secret user=b", "host=a password=*** user=b"),
            ("host=a password = 'it\\'s x' user=b", "host=a password = *** user=b"),
            ("password='unclosed", "password=***"),
            ("PASSWORD=x", "PASSWORD=***"),
            ("host=a user=b", "host=a user=b"),
            ("password=", "password="),
            ("", ""),
        ] {
            let url = SecretUrl(text.to_owned());
            assert_eq!(url.to_string(), masked);
            assert_eq!(format!("{url:?}"), masked);
            assert_eq!(url.has_password(), text != masked, "{text}");
            assert_eq!(url.expose(), text);
        }
        assert_eq!(format!("{:?}", Secret::new("hunter2")), "***");
    }
}
