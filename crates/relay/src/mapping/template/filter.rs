//! The filters that transform a placeholder's value.

use std::fmt;

use uuid::Uuid;

use crate::outbox::Timestamp;

/// The namespace of generated version 5 UUIDs. Changing it would change message ids.
const NAMESPACE: Uuid = Uuid::from_u128(0x6a1c_9f0e_58a4_4f0b_9d3c_7b1f_22e8_b6d5);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Filter {
    Lower,
    Upper,
    /// Percent-encodes `%`, `.`, `*` and `#`, so that the value is a single word in a topic routing key.
    Escape,
    /// Quotes the value as a JSON string. NULL becomes `null`.
    Json,
    /// Keeps a UUID, and derives a stable one from any other text (RFC 9562, version 5).
    Uuid,
    /// Formats a timestamp as RFC 3339 in UTC. Other text is unchanged.
    Rfc3339,
    /// Keeps the text before the last dot, which is a class's package.
    Package,
    /// Keeps the text after the last `.` or `+`, which is a class's simple name.
    Name,
    /// Replaces the last dot with a colon, as .NET frameworks do in exchange names.
    Colon,
    Prefix(Box<str>),
    /// Keeps the text before the first occurrence, or everything if there is none.
    Before(Box<str>),
    /// Keeps the text after the first occurrence, or nothing if there is none.
    After(Box<str>),
    /// Replaces every occurrence of the first text with the second.
    Replace(Box<str>, Box<str>),
}

/// Times outside RFC 3339's range, including the infinities, are clamped to these, as .NET drivers do.
const FIRST: &str = "0001-01-01T00:00:00.000000Z";
const LAST: &str = "9999-12-31T23:59:59.999999Z";

impl Filter {
    /// Applies the filter to `text[at..]` in place.
    pub(super) fn apply(&self, text: &mut String, at: usize) {
        let value = match self {
            Filter::Lower => text[at..].to_lowercase(),
            Filter::Upper => text[at..].to_uppercase(),
            Filter::Escape => {
                let mut escaped = String::with_capacity(text.len() - at);
                for character in text[at..].chars() {
                    match character {
                        '%' => escaped.push_str("%25"),
                        '.' => escaped.push_str("%2E"),
                        '*' => escaped.push_str("%2A"),
                        '#' => escaped.push_str("%23"),
                        other => escaped.push(other),
                    }
                }
                escaped
            }
            Filter::Json => serde_json::to_string(&text[at..]).expect("serializing a string cannot fail"),
            Filter::Uuid => match Uuid::try_parse(&text[at..]) {
                Ok(uuid) => uuid.to_string(),
                Err(_) => Uuid::new_v5(&NAMESPACE, &text.as_bytes()[at..]).to_string(),
            },
            Filter::Rfc3339 => {
                let printed = &text[at..];
                let Ok(time) = printed.parse::<Timestamp>() else { return };
                let is_early = printed.starts_with('-') || printed.ends_with(" BC");
                let bound = if is_early { FIRST } else { LAST };
                time.rfc3339().map_or_else(|| bound.to_owned(), |time| time.to_owned())
            }
            Filter::Package => {
                let end = text[at..].rfind('.').map_or(at, |dot| at + dot);
                return text.truncate(end);
            }
            Filter::Name => {
                let begin = text[at..].rfind(['.', '+']).map_or(at, |separator| at + separator + 1);
                return text.replace_range(at..begin, "");
            }
            Filter::Colon => {
                let Some(dot) = text[at..].rfind('.') else { return };
                return text.replace_range(at + dot..=at + dot, ":");
            }
            Filter::Prefix(prefix) => return text.insert_str(at, prefix),
            Filter::Before(separator) => {
                let end = text[at..].find(&**separator).map_or(text.len(), |found| at + found);
                return text.truncate(end);
            }
            Filter::Replace(from, to) => text[at..].replace(&**from, to),
            Filter::After(separator) => {
                let begin =
                    text[at..].find(&**separator).map_or(text.len(), |found| at + found + separator.len());
                return text.replace_range(at..begin, "");
            }
        };
        text.replace_range(at.., &value);
    }

    /// Parses `NAME` or `NAME:ARGUMENT`.
    pub(super) fn parse(text: &str) -> Option<Filter> {
        Some(match (text, text.split_once(':')) {
            ("lower", _) => Filter::Lower,
            ("upper", _) => Filter::Upper,
            ("escape", _) => Filter::Escape,
            ("json", _) => Filter::Json,
            ("uuid", _) => Filter::Uuid,
            ("rfc3339", _) => Filter::Rfc3339,
            ("package", _) => Filter::Package,
            ("name", _) => Filter::Name,
            ("colon", _) => Filter::Colon,
            (_, Some(("prefix", argument))) => Filter::Prefix(argument.into()),
            (_, Some(("before", argument))) => Filter::Before(argument.into()),
            (_, Some(("after", argument))) => Filter::After(argument.into()),
            (_, Some(("replace", argument))) => {
                let (from, to) = argument.split_once('=').filter(|(from, _)| !from.is_empty())?;
                Filter::Replace(from.into(), to.into())
            }
            _ => return None,
        })
    }
}

impl fmt::Display for Filter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Filter::Lower => f.write_str("lower"),
            Filter::Upper => f.write_str("upper"),
            Filter::Escape => f.write_str("escape"),
            Filter::Json => f.write_str("json"),
            Filter::Uuid => f.write_str("uuid"),
            Filter::Rfc3339 => f.write_str("rfc3339"),
            Filter::Package => f.write_str("package"),
            Filter::Name => f.write_str("name"),
            Filter::Colon => f.write_str("colon"),
            Filter::Prefix(text) => write!(f, "prefix:{text}"),
            Filter::Before(text) => write!(f, "before:{text}"),
            Filter::After(text) => write!(f, "after:{text}"),
            Filter::Replace(from, to) => write!(f, "replace:{from}={to}"),
        }
    }
}
