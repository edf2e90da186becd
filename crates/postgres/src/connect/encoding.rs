//! The encoding of a database's texts.

/// The database's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encoding {
    /// UTF8.
    Utf8,
    /// `SQL_ASCII`: any bytes are text.
    SqlAscii,
    /// Some character of it may have no counterpart in UTF-8.
    Other,
}

impl Encoding {
    /// By the setting `server_encoding`.
    pub(crate) fn of(name: &str) -> Encoding {
        match name {
            "UTF8" => Encoding::Utf8,
            "SQL_ASCII" => Encoding::SqlAscii,
            _ => Encoding::Other,
        }
    }

    /// An expression for the text in bytes of UTF-8.
    pub(crate) fn bytes(self, printed: &str) -> String {
        format!("convert_to({printed}, '{}')", if self == Encoding::SqlAscii { "SQL_ASCII" } else { "UTF8" })
    }
}
