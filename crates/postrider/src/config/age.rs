//! Parses and prints durations such as `7d`, `90 minutes` or `1h30m`.

use std::time::Duration;

/// A century, which is well within the range of a PostgreSQL interval.
const AGE_MAX_S: u64 = 100 * 365 * 86_400;

/// Each unit's length in seconds, its name and its abbreviations. All but single letters may end in `s`.
const UNITS: [(u64, &str, &[&str]); 5] = [
    (604_800, "week", &["w", "wk"]),
    (86_400, "day", &["d"]),
    (3600, "hour", &["h", "hr"]),
    (60, "minute", &["m", "min"]),
    (1, "second", &["s", "sec"]),
];

const EXPECTED: &str = "expected a number and its unit, such as 7d, 12h, 30m or 45s";

/// Parses one or more numbers with units, optionally followed by `ago`.
pub(crate) fn age(text: &str) -> Result<Duration, String> {
    let text = text.trim();
    let mut rest = text.strip_suffix(" ago").unwrap_or(text);
    let (mut seconds, mut last_unit_s) = (0_u64, u64::MAX);
    loop {
        let (number, after) = split_while(rest, |c| c.is_ascii_digit() || c == '.');
        let (unit, after) = split_while(after.trim_start(), char::is_alphabetic);
        if unit.is_empty() && after.starts_with(['-', '/', ':']) && !number.is_empty() {
            return Err(format!("{EXPECTED}, not a date or a time of day"));
        }
        let unit_s = unit_seconds(unit)?;
        let part = multiply(number, unit_s).filter(|_| unit_s < last_unit_s).ok_or(EXPECTED)?;
        (seconds, last_unit_s, rest) = (seconds.saturating_add(part), unit_s, after.trim_start());
        if seconds > AGE_MAX_S {
            return Err("the maximum is 100 years".to_owned());
        }
        if rest.is_empty() {
            return Ok(Duration::from_secs(seconds));
        }
    }
}

fn split_while(text: &str, belongs: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|c| !belongs(c)).unwrap_or(text.len()))
}

fn unit_seconds(unit: &str) -> Result<u64, &'static str> {
    if unit == "M" {
        return Err("M could mean minutes or months; write m for minutes, or give the number of days");
    }
    let unit = unit.to_lowercase();
    let singular = unit.strip_suffix('s').filter(|stem| stem.len() > 1).unwrap_or(&unit);
    if ["mo", "mon", "month", "y", "yr", "year"].contains(&singular) {
        return Err("months and years vary in length; give the number of days, such as 30d");
    }
    let found = UNITS.iter().find(|(_, name, short)| *name == singular || short.contains(&singular));
    found.map(|(seconds, ..)| *seconds).ok_or(EXPECTED)
}

/// Returns `None` unless the product is a whole number. Three decimals are refused, because `1.000` is also a thousand.
fn multiply(number: &str, unit_s: u64) -> Option<u64> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    let scale = [10, 100].get(fraction.len().checked_sub(1)?)?;
    let part = fraction.parse::<u64>().ok()? * unit_s;
    part.is_multiple_of(*scale)
        .then_some(whole.parse::<u64>().ok()?.saturating_mul(unit_s).saturating_add(part / scale))
}

/// Formats a duration in words, such as `1 hour 30 minutes`.
pub(crate) fn in_words(age: Duration) -> String {
    let mut left = age.as_secs();
    let parts = UNITS[1..].iter().filter_map(|(unit_s, name, _)| {
        let number = left / unit_s;
        left %= unit_s;
        (number > 0).then(|| format!("{number} {name}{}", if number == 1 { "" } else { "s" }))
    });
    parts.reduce(|all, part| all + " " + &part).unwrap_or_else(|| "0 seconds".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_age_has_numbers_with_units() {
        for (texts, words) in [
            (&["7d", "7 d", " 7 days ", "1w", "1 Week ago", "168H"][..], "7 days"),
            (&["90m", "1h30m", "1.5h", "1 hr 30 mins", "5400s"], "1 hour 30 minutes"),
            (&["45s", "45 secs", "0.75 minutes"], "45 seconds"),
            (&["0s"], "0 seconds"),
        ] {
            for text in texts {
                assert_eq!(age(text).map(in_words).as_deref(), Ok(words), "{text}");
            }
        }
    }

    #[test]
    fn an_unclear_age_is_refused() {
        let malformed =
            ["", "7", "d", "-7d", "+7d", "7dd", "7é", "1h30", "1m1h", "0.5s", "1.000d", "1,5h", "5ms", "1.h"];
        let explained = [
            ("6M", "minutes or months"),
            ("6 months", "vary in length"),
            ("1y", "vary in length"),
            ("2026-12-03", "not a date"),
            ("36501d", "100 years"),
            ("9999999999999999999d", "100 years"),
        ];
        for (text, why) in malformed.map(|text| (text, "such as 7d")).into_iter().chain(explained) {
            assert!(age(text).is_err_and(|error| error.contains(why)), "{text}: {:?}", age(text));
        }
    }
}
