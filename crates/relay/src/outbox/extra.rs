//! Parses `outbox.extra`: additional columns that are copied to a header or the envelope, or used in
//! templates.
//!
//! The syntax is `COLUMN[?][:header[:NAME]|:envelope[:NAME]]`, for example `tenant:header:x-tenant`. A `?`
//! marks a column that the table may lack.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

/// An additional outbox column.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Extra {
    /// Its name in the table.
    pub column: Box<str>,
    /// Whether the table must have the column.
    pub required: bool,
    /// Where its value goes.
    pub place: ExtraPlace,
}

/// Where an extra column's value goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExtraPlace {
    /// The value is only available to templates.
    Template,
    /// A header with this name.
    Header(Arc<str>),
    /// An envelope field, or a CloudEvents extension attribute, with this name.
    Envelope(Box<str>),
}

/// A syntax error in an `outbox.extra` entry.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ExtraError(String);

impl FromStr for Extra {
    type Err = ExtraError;

    fn from_str(text: &str) -> Result<Self, ExtraError> {
        let mut words = text.splitn(3, ':').map(str::trim);
        let column = words.next().unwrap_or_default();
        let (place, name) = (words.next(), words.next());
        let required = !column.ends_with('?');
        let column = column.strip_suffix('?').unwrap_or(column);
        if column.is_empty() {
            return Err(ExtraError(format!("{text:?} has no column name")));
        }
        let name = name.unwrap_or(column);
        if name.is_empty() {
            return Err(ExtraError(format!("{text:?} needs a name after the last colon")));
        }
        let place = match place {
            None => ExtraPlace::Template,
            Some("header") if name.len() > 255 => {
                return Err(ExtraError(format!(
                    "the header of the column {column} has a name of over 255 bytes"
                )));
            }
            Some("header") => ExtraPlace::Header(name.into()),
            Some("envelope") => ExtraPlace::Envelope(name.into()),
            Some(other) => {
                return Err(ExtraError(format!(
                    "{text:?} has the unknown destination {other:?}; expected header or envelope"
                )));
            }
        };
        Ok(Extra { column: column.into(), required, place })
    }
}

impl fmt::Display for Extra {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let optional = if self.required { "" } else { "?" };
        write!(f, "{}{optional}", self.column)?;
        match &self.place {
            ExtraPlace::Template => Ok(()),
            ExtraPlace::Header(name) => write!(f, ":header:{name}"),
            ExtraPlace::Envelope(name) => write!(f, ":envelope:{name}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_column_and_destination() {
        let check = |text: &str, expected: Result<&str, &str>| {
            let read = text.parse::<Extra>().map(|extra| extra.to_string());
            assert_eq!(read.as_deref().map_err(|e| e.0.as_str()), expected, "{text}");
        };
        check("tenant", Ok("tenant"));
        check("tenant?", Ok("tenant?"));
        check("tenant:header", Ok("tenant:header:tenant"));
        check("tenant?:header:x-tenant", Ok("tenant?:header:x-tenant"));
        check("tenant:envelope:tenantId", Ok("tenant:envelope:tenantId"));
        check("a:header:rebus:x", Ok("a:header:rebus:x"));
        check("", Err("\"\" has no column name"));
        check("?:header", Err("\"?:header\" has no column name"));
        check("a:header:", Err("\"a:header:\" needs a name after the last colon"));
        check("a:body", Err("\"a:body\" has the unknown destination \"body\"; expected header or envelope"));
    }
}
