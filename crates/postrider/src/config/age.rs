//! Parses durations such as `7d`.

use std::time::Duration;

/// A century, which is well within the range of a PostgreSQL interval.
const AGE_MAX_S: u64 = 100 * 365 * 86_400;

/// Parses an integer followed by `d`, `h`, `m` or `s`.
pub(crate) fn age(text: &str) -> Result<Duration, String> {
    let unit_s = match text.bytes().last() {
        Some(b'd') => 86_400,
        Some(b'h') => 3600,
        Some(b'm') => 60,
        Some(b's') => 1,
        _ => 0,
    };
    let digits =
        text.get(..text.len().saturating_sub(1)).filter(|text| text.bytes().all(|b| b.is_ascii_digit()));
    let count = digits.and_then(|digits| digits.parse::<u64>().ok());
    let seconds = count.and_then(|count| count.checked_mul(unit_s)).filter(|_| unit_s > 0);
    seconds
        .filter(|seconds| *seconds <= AGE_MAX_S)
        .map(Duration::from_secs)
        .ok_or_else(|| "expected a whole number and its unit, such as 7d, 12h, 30m or 45s".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn age_requires_an_integer_and_a_unit() {
        for (text, seconds) in [
            ("7d", Some(604_800)),
            ("12h", Some(43_200)),
            ("30m", Some(1800)),
            ("45s", Some(45)),
            ("0s", Some(0)),
        ] {
            assert_eq!(age(text).ok(), seconds.map(Duration::from_secs), "{text}");
        }
        for text in
            ["", "7", "d", "-7d", "+7d", "7 d", "1.5h", "7w", "7dd", "99999999999999999999d", "36501d", "7é"]
        {
            assert!(age(text).is_err(), "{text}");
        }
    }
}
