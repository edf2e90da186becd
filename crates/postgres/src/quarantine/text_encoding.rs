//! How texts are written into the table: databases of other encodings than UTF-8 do not take every character, and no text
//! of Postgres holds a NUL.
//!
//! Invariant: of any row one way of writing is taken by every database. A row that could never be stored would hold the
//! slot for ever.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Write as _;

use postrider_relay::quarantine::NewRow;

use crate::connect::sqlstate;
use crate::error::Error;

/// From the best way to the last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TextEncoding {
    /// As they are.
    Utf8,
    /// JSON has what is beyond ASCII as escapes, and says the same in every encoding.
    Escaped,
    /// So has it, and other texts have `?` there.
    Ascii,
}

impl TextEncoding {
    pub(super) fn json<'a>(self, json: impl Into<Cow<'a, str>>) -> Cow<'a, str> {
        let json = json.into();
        if self == TextEncoding::Utf8 || json.is_ascii() {
            return json;
        }
        let mut escaped = String::with_capacity(json.len() * 2);
        for letter in json.chars() {
            if letter.is_ascii() {
                escaped.push(letter);
            } else {
                for unit in letter.encode_utf16(&mut [0; 2]) {
                    write!(escaped, "\\u{unit:04x}").expect("text takes text");
                }
            }
        }
        escaped.into()
    }

    pub(super) fn text(self, text: &str) -> Cow<'_, str> {
        let is_taken = |letter: char| letter != '\0' && letter.is_ascii();
        if self != TextEncoding::Ascii || text.chars().all(is_taken) {
            return text.into();
        }
        text.chars().map(|letter| if is_taken(letter) { letter } else { '?' }).collect()
    }

    /// The texts of the row's message that their columns do not hold as they are, by the columns' names: they stand among
    /// the headers too, which are JSON.
    pub(super) fn lost(self, row: &NewRow) -> BTreeMap<&'static str, &str> {
        let draft = &row.draft;
        let texts = [
            ("exchange", draft.exchange.as_deref()),
            ("routing_key", draft.routing_key.as_deref()),
            ("message_id", draft.message_id.as_deref()),
            ("event_type", draft.event_type.as_deref()),
            ("correlation_id", draft.correlation_id.as_deref()),
            ("content_type", draft.content_type.as_deref()),
        ];
        let texts = texts.into_iter().filter_map(|(column, text)| Some((column, text?)));
        texts.filter(|(_, text)| matches!(self.text(text), Cow::Owned(_))).collect()
    }
}

/// Whether the server has refused a value and not the statement (SQLSTATE class 22, "Data Exception").
pub(super) fn is_data_exception(error: &Error) -> bool {
    let said = error.to_string();
    sqlstate::split_sqlstate(&said).is_some_and(|(_, code)| code.starts_with("22"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_says_the_same_in_ascii() {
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
