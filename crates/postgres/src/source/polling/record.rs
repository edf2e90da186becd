//! Parses the text form of a row (PostgreSQL manual, "Composite Type Input and Output Syntax").

/// Splits `(a,"b ""c""",)` into its fields. An empty field without quotes is NULL. `buffer` receives the unescaped
/// bytes, and can be reused for the next row.
pub(super) fn fields<'a>(record: &[u8], buffer: &'a mut Vec<u8>) -> Vec<Option<&'a [u8]>> {
    let mut rest = record.get(1..record.len().saturating_sub(1)).unwrap_or_default();
    buffer.clear();
    buffer.reserve(rest.len());
    let mut ranges = Vec::with_capacity(16);
    let (mut start, mut in_quotes, mut was_quoted) = (0, false, false);
    loop {
        let special =
            rest.iter().position(|&byte| byte == b'"' || byte == b'\\' || (byte == b',' && !in_quotes));
        let (plain, tail) = rest.split_at(special.unwrap_or(rest.len()));
        buffer.extend_from_slice(plain);
        rest = match (tail, in_quotes) {
            ([b'\\', byte, tail @ ..], _) | ([b'"', byte @ b'"', tail @ ..], true) => {
                buffer.push(*byte);
                tail
            }
            ([b'"', tail @ ..], _) => {
                (in_quotes, was_quoted) = (!in_quotes, true);
                tail
            }
            _ => {
                ranges.push((was_quoted || buffer.len() > start).then_some(start..buffer.len()));
                (start, was_quoted) = (buffer.len(), false);
                let [b',', tail @ ..] = tail else { break };
                tail
            }
        };
    }
    ranges.into_iter().map(|range| range.map(|range| &buffer[range])).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn null_differs_from_the_empty_string() {
        let expected: [Option<&[u8]>; 5] = [None, Some(b""), Some(b"1"), Some(br#"{"a":"\n,"}"#), None];
        assert_eq!(fields(br#"(,"",1,"{""a"":""\\n,""}",)"#, &mut Vec::new()), expected);
    }

    proptest! {
        #[test]
        fn quoted_values_are_restored(values in prop::collection::vec(prop::option::of(r#"[a"\\,() é]{0,6}"#), 1..5)) {
            let quote = |value: &String| format!("\"{}\"", value.replace('\\', "\\\\").replace('"', "\"\""));
            let printed: Vec<_> = values.iter().map(|value| value.as_ref().map(quote).unwrap_or_default()).collect();
            let expected: Vec<_> = values.iter().map(|value| value.as_ref().map(String::as_bytes)).collect();
            assert_eq!(fields(format!("({})", printed.join(",")).as_bytes(), &mut Vec::new()), expected);
        }

        #[test]
        fn malformed_input_yields_some_fields(text in r#"[a"\\,()]{0,8}"#) {
            assert!(!fields(text.as_bytes(), &mut Vec::new()).is_empty());
        }
    }
}
