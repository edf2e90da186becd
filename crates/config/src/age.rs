//! Parses and prints durations such as `7d`, `90 minutes` or `1h30m`.

use std::time::Duration;

use jiff::fmt::friendly::{Designator, Spacing, SpanParser, SpanPrinter};
use jiff::{Span, SpanRelativeTo, SpanRound, Unit};

/// A century, which is well within the range of a PostgreSQL interval.
const AGE_MAX: Duration = Duration::from_hours(100 * 365 * 24);

const EXPECTED: &str = "expected a number and its unit, such as 7d, 12h, 30m or 45s";
const NO_FIXED_LENGTH: &str = "months and years vary in length; give the number of days, such as 30d";

/// Parses one or more numbers with units, optionally followed by `ago`.
pub fn age(text: &str) -> Result<Duration, String> {
    let text = text.trim();
    refuse_ambiguous(text)?;
    let text = text.to_lowercase();
    let span = SpanParser::new()
        .parse_span(fraction_in_seconds(&text).as_ref().unwrap_or(&text))
        .map_err(|_| EXPECTED)?;
    let age = span.to_duration(SpanRelativeTo::days_are_24_hours()).map_err(|_| NO_FIXED_LENGTH)?;
    match age.unsigned_abs() {
        age if age > AGE_MAX => Err("the maximum is 100 years".to_owned()),
        age if age.subsec_nanos() > 0 || text.starts_with('-') => Err(EXPECTED.to_owned()),
        age => Ok(age),
    }
}

/// Rewrites an age such as `1.5d` in seconds, because the parser allows no fraction of a day or a week.
fn fraction_in_seconds(text: &str) -> Option<String> {
    let (number, unit) = text.split_at(text.find(char::is_alphabetic)?);
    let hours = match unit.trim_end_matches(" ago").trim_end_matches('s') {
        "d" | "day" => 24.0,
        "w" | "wk" | "week" => 168.0,
        _ => return None,
    };
    let number: f64 = number.trim_end().parse().ok().filter(|_| number.contains('.'))?;
    Some(format!("{:.4}s", number * hours * 3600.0))
}

/// Refuses what the parser would accept, but the user may have meant otherwise.
fn refuse_ambiguous(text: &str) -> Result<(), &'static str> {
    let is_group = |after: &str| after.bytes().take_while(u8::is_ascii_digit).count() == 3;
    if text.split(|c: char| !c.is_alphabetic()).any(|unit| unit == "M") {
        Err("M could mean minutes or months; write m for minutes, or give the number of days")
    } else if text.contains(':') || text.split(['.', ',']).skip(1).any(is_group) {
        // `10:00:00` is also a time of day, and `1.000h` also a thousand hours.
        Err(EXPECTED)
    } else {
        Ok(())
    }
}

/// Formats an age in words, such as `1 hour 30 minutes`.
pub fn in_words(age: Duration) -> String {
    let balanced = Span::try_from(age)
        .and_then(|span| span.round(SpanRound::new().largest(Unit::Day).days_are_24_hours()));
    let printer =
        SpanPrinter::new().designator(Designator::Verbose).spacing(Spacing::BetweenUnitsAndDesignators);
    printer.span_to_string(&balanced.expect("an age is at most a century"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_age_has_numbers_with_units() {
        for (texts, words) in [
            (&["7d", "7 d", " 7 days ", "1w", "1 Week ago", "168H"][..], "7 days"),
            (&["90m", "1h30m", "1.5h", "1 hr 30 mins", "5400s"], "1 hour 30 minutes"),
            (&["45s", "45 secs", "45 S", "0.75 minutes"], "45 seconds"),
            (&["3.5d", "0.5w", "3.50 days ago"], "3 days 12 hours"),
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
            ["", "7", "d", "-7d", "7dd", "7é", "1h30", "1m1h", "0.5s", "0.0001d", "5ms", "1.h", "2026-12-03"];
        let ambiguous = ["1.000h", "1,000h", "10:00:00"];
        let explained = [
            ("6M", "minutes or months"),
            ("6 months", "vary in length"),
            ("1y", "vary in length"),
            ("36501d", "100 years"),
            ("9999999999999999999d", "such as 7d"),
        ];
        let unexplained = malformed.into_iter().chain(ambiguous).map(|text| (text, "such as 7d"));
        for (text, why) in unexplained.chain(explained) {
            assert!(age(text).is_err_and(|error| error.contains(why)), "{text}: {:?}", age(text));
        }
    }
}
