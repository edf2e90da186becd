//! Fallback encodings for text that the database rejects: NUL, or characters outside the database's encoding.
//!
//! Every database accepts the last fallback. That matters because a row that cannot be stored would block the
//! slot forever.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Write as _;

use postrider_relay::quarantine::NewRow;

/// The encodings, in the order in which they are tried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TextEncoding {
    /// Text is unchanged.
    Utf8,
    /// Non-ASCII characters in JSON become `\uXXXX`.
    Escaped,
    /// Like `Escaped`, and in text columns they become `?`.
    Ascii,
}

impl TextEncoding {
    pub(super) fn json<'a>(self, json: impl Into<Cow<'a, str>>) -> Cow<'a, str> {
        let json = json.into();
        if self == TextEncoding::Utf8 || json.is_ascii() {
            return json;
        }
        let mut escaped = String::with_capacity(json.len() * 2);
        for character in json.chars() {
            if character.is_ascii() {
                escaped.push(character);
            } else {
                for unit in character.encode_utf16(&mut [0; 2]) {
                    write!(escaped, "\\u{unit:04x}").expect("writing to a String cannot fail");
                }
            }
        }
        escaped.into()
    }

    pub(super) fn text(self, text: &str) -> Cow<'_, str> {
        let is_safe = |character: char| character != '\0' && character.is_ascii();
        if self != TextEncoding::Ascii || text.chars().all(is_safe) {
            return text.into();
        }
        text.chars().map(|character| if is_safe(character) { character } else { '?' }).collect()
    }

    /// The message properties that this encoding would alter, by column name. Their exact values are
    /// preserved in the JSON column `headers`.
    pub(super) fn lost(self, row: &NewRow) -> BTreeMap<&'static str, &str> {
        let message = &row.message;
        let texts = [
            ("exchange", message.exchange.as_deref()),
            ("routing_key", message.routing_key.as_deref()),
            ("message_id", message.message_id.as_deref()),
            ("event_type", message.event_type.as_deref()),
            ("correlation_id", message.correlation_id.as_deref()),
            ("content_type", message.content_type.as_deref()),
        ];
        let texts = texts.into_iter().filter_map(|(column, text)| Some((column, text?)));
        texts.filter(|(_, text)| matches!(self.text(text), Cow::Owned(_))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaping_preserves_the_json_value() {
        let json = r#"{"é": "€ 😀 \u0000 \\"}"#;
        assert_eq!(TextEncoding::Utf8.json(json), json);
        let escaped = TextEncoding::Escaped.json(json);
        assert_eq!(escaped, r#"{"\u00e9": "\u20ac \ud83d\ude00 \u0000 \\"}"#);
        let [before, after]: [serde_json::Value; 2] =
            [json, &escaped].map(|json| serde_json::from_str(json).expect("JSON"));
        assert_eq!(before, after);
        assert_eq!((&*TextEncoding::Escaped.text("a€"), &*TextEncoding::Ascii.text("a€\0b")), ("a€", "a??b"));
    }
}
