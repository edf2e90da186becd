//! Compares a column's value with the text of an `outbox.only` filter.
//!
//! A filter is text, but people write it as they would write a condition in SQL or in their own language. A value matches if
//! it equals the text as it is, or the text without the punctuation of such a condition.

use std::collections::BTreeSet;

use super::ColumnType;

/// Whether the value `actual` of a column matches `wanted`. `None` is NULL.
pub(crate) fn matches(kind: ColumnType, actual: Option<&str>, wanted: &str) -> bool {
    let bare = without_punctuation(kind, wanted);
    equals(kind, actual, wanted) || (bare != wanted && equals(kind, actual, bare))
}

/// Whether the printed value `actual` of a column with the base type `type_id` matches the text of a filter.
pub fn filter_matches(type_id: u32, actual: Option<&str>, wanted: &str) -> bool {
    matches(kind_of(type_id), actual, wanted)
}

/// Whether a column with the base type `type_id` can have a value that matches `wanted`. Only booleans and integers are
/// examined.
pub fn filter_can_match(type_id: u32, wanted: &str) -> bool {
    let kind = kind_of(type_id);
    let bare = without_punctuation(kind, wanted);
    match kind {
        _ if matches(kind, None, wanted) => true,
        ColumnType::Bool => boolean(bare).is_some(),
        ColumnType::Int => integer(bare).is_some(),
        ColumnType::Text | ColumnType::Json | ColumnType::Bytes => true,
    }
}

/// Every printed value that can match `wanted` in a column of any type, without trailing spaces. NULL is given as `null`.
pub fn filter_spellings(wanted: &str) -> BTreeSet<String> {
    let mut spellings = BTreeSet::new();
    for text in
        [wanted, without_punctuation(ColumnType::Text, wanted), without_punctuation(ColumnType::Json, wanted)]
    {
        let text = text.trim_end_matches(' ');
        spellings.insert(text.to_owned());
        spellings.extend(equals(ColumnType::Text, None, text).then(|| "null".to_owned()));
        spellings.extend(boolean(text).map(|is_true| if is_true { "t" } else { "f" }.to_owned()));
        spellings.extend(integer(text).map(|number| number.to_string()));
        spellings
            .extend(is_uuid(text).then(|| [text.to_lowercase(), text.to_uppercase()]).into_iter().flatten());
    }
    spellings
}

fn kind_of(type_id: u32) -> ColumnType {
    ColumnType::built_in(type_id).unwrap_or(ColumnType::Text)
}

/// Removes the second sign of `==`, the surrounding spaces, and one pair of quotes. The double quotes of a JSON string are part
/// of its value.
fn without_punctuation(kind: ColumnType, text: &str) -> &str {
    let text = text.strip_prefix('=').unwrap_or(text).trim();
    let inside = |quote| text.strip_prefix(quote)?.strip_suffix(quote);
    inside('\'').or_else(|| inside('"').filter(|_| kind != ColumnType::Json)).unwrap_or(text)
}

fn equals(kind: ColumnType, actual: Option<&str>, wanted: &str) -> bool {
    // PostgreSQL pads the values of `char(n)` with spaces.
    let wanted = wanted.trim_end_matches(' ');
    let Some(actual) = actual.map(|actual| actual.trim_end_matches(' ')) else {
        return wanted.is_empty() || wanted.eq_ignore_ascii_case("null");
    };
    match kind {
        _ if actual == wanted => true,
        ColumnType::Bool => boolean(wanted).is_some_and(|wanted| boolean(actual) == Some(wanted)),
        ColumnType::Int => integer(wanted).is_some_and(|wanted| integer(actual) == Some(wanted)),
        ColumnType::Text => is_uuid(actual) && actual.eq_ignore_ascii_case(wanted),
        ColumnType::Json | ColumnType::Bytes => false,
    }
}

/// Accepts the usual spellings of PostgreSQL's input.
fn boolean(text: &str) -> Option<bool> {
    let is_any = |words: [&str; 6]| words.iter().any(|word| word.eq_ignore_ascii_case(text));
    if is_any(["t", "true", "y", "yes", "on", "1"]) {
        return Some(true);
    }
    is_any(["f", "false", "n", "no", "off", "0"]).then_some(false)
}

/// Some ORMs store a boolean as 0 or 1.
fn integer(text: &str) -> Option<i64> {
    text.parse().ok().or_else(|| boolean(text).map(i64::from))
}

fn is_uuid(text: &str) -> bool {
    text.len() == 36 && uuid::Uuid::try_parse(text).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use ColumnType::{Bool, Int, Json, Text};

    #[test]
    fn a_filter_may_be_written_like_a_condition() {
        const UUID: &str = "0198c5f2-7a3e-7b1c-9d4e-aabbccddeeff";
        for (kind, actual, wanted, expected) in [
            (Text, Some("new"), " new", true),
            (Text, Some("new"), "'new'", true),
            (Text, Some("new"), "= \"new\" ", true),
            (Text, Some("'new'"), "'new'", true),
            (Text, Some("new"), "NEW", false),
            (Text, Some("new"), "null", false),
            (Text, Some(UUID), &UUID.to_uppercase(), true),
            (Text, None, "NULL", true),
            (Text, None, "", true),
            (Text, None, "new", false),
            (Text, Some(""), "''", true),
            (Bool, Some("t"), "1", true),
            (Bool, Some("f"), " No", true),
            (Bool, Some("f"), "yes", false),
            (Bool, Some("f"), "maybe", false),
            (Bool, None, "false", false),
            (Int, Some("7"), "'07'", true),
            (Int, Some("0"), "false", true),
            (Int, Some("2"), "true", false),
            (Json, Some("\"1\""), "\"1\"", true),
            (Json, Some("1"), "\"1\"", false),
        ] {
            assert_eq!(matches(kind, actual, wanted), expected, "{kind:?} {actual:?} {wanted:?}");
            let printed = actual.map_or("null", |actual| actual.trim_end_matches(' '));
            assert!(!expected || filter_spellings(wanted).contains(printed), "{actual:?} {wanted:?}");
        }
    }

    #[test]
    fn some_filters_can_match_no_boolean_or_integer() {
        let (boolean, integer, text) = (16, 23, 25);
        for (type_id, wanted, expected) in [
            (boolean, "'yes'", true),
            (boolean, "new", false),
            (integer, " 3", true),
            (integer, "null", true),
            (integer, "0,1", false),
            (text, "0,1", true),
        ] {
            assert_eq!(filter_can_match(type_id, wanted), expected, "{type_id} {wanted:?}");
        }
    }
}
