//! The database encodings that need different handling when text is converted to UTF-8.

/// A class of `server_encoding` values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    /// UTF8.
    Utf8,
    /// `SQL_ASCII`, which accepts arbitrary bytes.
    SqlAscii,
    /// Any other encoding. Some of its characters may have no UTF-8 form.
    Other,
}

impl Encoding {
    /// Classifies a value of `server_encoding`.
    pub(crate) fn of(name: &str) -> Encoding {
        match name {
            "UTF8" => Encoding::Utf8,
            "SQL_ASCII" => Encoding::SqlAscii,
            _ => Encoding::Other,
        }
    }

    /// An SQL expression that converts the text expression `printed` to UTF-8 bytes.
    pub(crate) fn bytes(self, printed: &str) -> String {
        format!("convert_to({printed}, '{}')", self.of_bytes())
    }

    /// The inverse of [`Self::bytes`].
    pub(crate) fn text(self, bytes: &str) -> String {
        format!("convert_from({bytes}, '{}')", self.of_bytes())
    }

    /// An SQL expression for the column `cells` of `postrider.captured`, as `read_captured` returns it.
    pub(crate) fn captured_bytes(self) -> &'static str {
        if self == Encoding::Other { "postrider.to_utf8(cells)" } else { "convert_to(cells, 'SQL_ASCII')" }
    }

    fn of_bytes(self) -> &'static str {
        if self == Encoding::SqlAscii { "SQL_ASCII" } else { "UTF8" }
    }
}
