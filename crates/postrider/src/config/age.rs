//! Parses durations such as `7d`.

use std::time::Duration;

/// A century, which is well within the range of a PostgreSQL interval.
const AGE_MAX_S: u64 = 100 * 365 * 86_400;
/// Each unit and its length in seconds.
const UNITS: [(char, u64); 4] = [('d', 86_400), ('h', 3600), ('m', 60), ('s', 1)];

/// Parses an integer followed by `d`, `h`, `m` or `s`.
pub(crate) fn age(text: &str) -> Result<Duration, String> {
    UNITS
        .into_iter()
        .find_map(|(unit, unit_s)| {
            let digits = text.strip_suffix(unit).filter(|text| text.bytes().all(|b| b.is_ascii_digit()))?;
            digits.parse::<u64>().ok()?.checked_mul(unit_s)
        })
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
