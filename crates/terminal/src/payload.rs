//! Formats a message body for the `--payload` option.

use serde::Serialize;

use crate::table::escape_lines;

/// The payload fields of the JSON output.
#[derive(Serialize)]
pub struct Payload {
    /// The body as text if it is UTF-8, else in hexadecimal digits; null if there is none.
    payload: Option<String>,
    /// `utf-8` or `hex`; null if there is none.
    payload_encoding: Option<&'static str>,
}

impl From<Option<Vec<u8>>> for Payload {
    fn from(body: Option<Vec<u8>>) -> Self {
        let (payload, payload_encoding) = match body.map(String::from_utf8) {
            None => (None, None),
            Some(Ok(text)) => (Some(text), Some("utf-8")),
            Some(Err(binary)) => (Some(hex::encode(binary.as_bytes())), Some("hex")),
        };
        Self { payload, payload_encoding }
    }
}

impl Payload {
    /// Formats the payload for a terminal, keeping its line breaks.
    pub fn lines(&self) -> String {
        let Some(payload) = &self.payload else { return String::new() };
        let hint =
            if self.payload_encoding == Some("hex") { "(not UTF-8: in hexadecimal digits)\n" } else { "" };
        hint.to_owned() + &escape_lines(payload)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_payload_is_text_or_hexadecimal() {
        for (body, text, encoding, lines) in [
            (None, None, None, ""),
            (Some(vec![]), Some(""), Some("utf-8"), "\n"),
            (Some("é\n\t".into()), Some("é\n\t"), Some("utf-8"), "é\n\\t\n"),
            (Some(vec![0xFF, 0x0A]), Some("ff0a"), Some("hex"), "(not UTF-8: in hexadecimal digits)\nff0a\n"),
        ] {
            let payload = Payload::from(body);
            assert_eq!((payload.payload.as_deref(), payload.payload_encoding), (text, encoding));
            assert_eq!(payload.lines(), lines);
        }
    }
}
