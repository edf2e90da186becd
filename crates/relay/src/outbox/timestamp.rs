//! Reads `occurred_at` as Postgres prints it with `DateStyle=ISO`, and prints it for AMQP.

use std::str::FromStr;

use time::{Date, Month, OffsetDateTime};

/// A PostgreSQL timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Timestamp {
    /// `infinity` or `-infinity`.
    Infinite,
    /// A finite time. Seconds are separate because PostgreSQL's range overflows 64-bit Unix microseconds.
    At {
        /// Whole seconds since the Unix epoch, rounded down.
        unix_s: i64,
        /// Microseconds of the second.
        micros: u32,
    },
}

const DAY_S: i64 = 86_400;

impl Timestamp {
    /// Parses `2026-11-29 20:11:38.123456+00`. The time, the fraction and the offset are optional, as in
    /// `date` and `timestamp` values. A missing offset means UTC.
    fn parse(text: &str) -> Option<Timestamp> {
        if matches!(text, "infinity" | "-infinity") {
            return Some(Timestamp::Infinite);
        }
        let (text, before_christ) = match text.strip_suffix(" BC") {
            Some(text) => (text, true),
            None => (text, false),
        };
        let mut digits = Digits { rest: text.as_bytes() };
        // There is no year 0: 1 BC comes before 1 AD.
        let year = digits.number(4..=6).filter(|&year| year > 0)?;
        let month = digits.after(b'-')?;
        let day = digits.after(b'-')?;
        let year = if before_christ { 1 - year } else { year };
        let days = days_since_epoch(year, month, day)?;
        let (second_of_day, micros) = digits.time()?;
        let unix_s = days * DAY_S + second_of_day - digits.offset()?;
        digits.rest.is_empty().then_some(Timestamp::At { unix_s, micros })
    }

    /// Whole seconds since the Unix epoch, or `None` if an AMQP timestamp cannot represent the time.
    pub(crate) fn amqp(self) -> Option<u64> {
        match self {
            Timestamp::Infinite => None,
            Timestamp::At { unix_s, .. } => unix_s.try_into().ok(),
        }
    }

    /// Formats the time in UTC with microseconds. Returns `None` outside the years 1 to 9999.
    pub(crate) fn rfc3339(self) -> Option<Rfc3339> {
        let Timestamp::At { unix_s, micros } = self else { return None };
        let time = OffsetDateTime::from_unix_timestamp(unix_s)
            .ok()
            .filter(|time| (1..=9999).contains(&time.year()))?;
        let ((year, month, day), (hour, minute, second)) = (time.to_calendar_date(), time.to_hms());
        let mut text = *b"0000-00-00T00:00:00.000000Z";
        for (from, to, number) in [
            (0, 4, year.into()),
            (5, 7, u8::from(month).into()),
            (8, 10, day.into()),
            (11, 13, hour.into()),
            (14, 16, minute.into()),
            (17, 19, second.into()),
            (20, 26, micros.into()),
        ] {
            write_digits(&mut text[from..to], number);
        }
        Some(Rfc3339(text))
    }
}

/// A formatted timestamp that needs no allocation.
pub(crate) struct Rfc3339([u8; 27]);

impl std::ops::Deref for Rfc3339 {
    type Target = str;

    fn deref(&self) -> &str {
        std::str::from_utf8(&self.0).expect("the text is ASCII")
    }
}

/// Fills `buffer` with the zero-padded digits of `number`.
fn write_digits(buffer: &mut [u8], mut number: i64) {
    for digit in buffer.iter_mut().rev() {
        *digit = b"0123456789"[usize::try_from(number % 10).unwrap_or(0)];
        number /= 10;
    }
}

/// Formats seconds since the Unix epoch as RFC 3339 in UTC. Returns `None` outside the years 1 to 9999.
pub fn rfc3339(unix_s: i64) -> Option<String> {
    Timestamp::At { unix_s, micros: 0 }.rfc3339().map(|text| text.to_owned())
}

/// Like [`rfc3339`], for microseconds since the Unix epoch.
pub fn rfc3339_us(unix_us: i64) -> Option<String> {
    let micros = u32::try_from(unix_us.rem_euclid(1_000_000)).expect("less than a million");
    Timestamp::At { unix_s: unix_us.div_euclid(1_000_000), micros }.rfc3339().map(|text| text.to_owned())
}

/// The text is not a timestamp in ISO style.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct InvalidTimestamp;

impl FromStr for Timestamp {
    type Err = InvalidTimestamp;

    fn from_str(text: &str) -> Result<Self, InvalidTimestamp> {
        Timestamp::parse(text).ok_or(InvalidTimestamp)
    }
}

/// The days from 1970-01-01 to a date, or `None` if there is no such date. [`Date`] ends with the year 9999, so other
/// years are reached through the calendar's period of 400 years.
fn days_since_epoch(year: i64, month: i64, day: i64) -> Option<i64> {
    const PERIOD_DAYS: i64 = 146_097;
    let month = Month::try_from(u8::try_from(month).ok()?).ok()?;
    let date =
        Date::from_calendar_date(year.rem_euclid(400).try_into().ok()?, month, day.try_into().ok()?).ok()?;
    Some(year.div_euclid(400) * PERIOD_DAYS + (date - OffsetDateTime::UNIX_EPOCH.date()).whole_days())
}

/// A cursor over the text being parsed.
struct Digits<'a> {
    rest: &'a [u8],
}

impl Digits<'_> {
    /// Reads a number whose digit count is within `digits`.
    fn number(&mut self, digits: std::ops::RangeInclusive<usize>) -> Option<i64> {
        let count = self.rest.iter().take_while(|b| b.is_ascii_digit()).count();
        if !digits.contains(&count) {
            return None;
        }
        let (number, rest) = self.rest.split_at(count);
        self.rest = rest;
        Some(number.iter().fold(0, |sum, digit| sum * 10 + i64::from(digit - b'0')))
    }

    fn skip(&mut self, byte: u8) -> bool {
        let present = self.rest.first() == Some(&byte);
        if present {
            self.rest = &self.rest[1..];
        }
        present
    }

    /// Reads `separator` followed by two digits.
    fn after(&mut self, separator: u8) -> Option<i64> {
        if self.skip(separator) { self.number(2..=2) } else { None }
    }

    /// Reads optional minutes or seconds (`:00` to `:59`), defaulting to 0.
    fn minutes_or_seconds(&mut self) -> Option<i64> {
        if self.skip(b':') { self.number(2..=2).filter(|&part| part < 60) } else { Some(0) }
    }

    /// Reads the optional time of day as seconds and microseconds, defaulting to midnight.
    fn time(&mut self) -> Option<(i64, u32)> {
        if !self.skip(b' ') && !self.skip(b'T') {
            return Some((0, 0));
        }
        let hour = self.number(2..=2).filter(|&hour| hour < 24)?;
        let minute = self.after(b':').filter(|&minute| minute < 60)?;
        let second = self.minutes_or_seconds()?;
        let micros = if self.skip(b'.') {
            let before = self.rest.len();
            // Applications may write nanoseconds into text or JSON columns.
            let fraction = self.number(1..=9)?;
            let digits = before - self.rest.len();
            let micros = (digits..6).fold(fraction, |micros, _| micros * 10);
            (6..digits).fold(micros, |micros, _| micros / 10)
        } else {
            0
        };
        Some((hour * 3600 + minute * 60 + second, micros.try_into().ok()?))
    }

    /// Seconds east of UTC, from `+00`, `-03:30`, `+05:53:28`, `Z` or nothing.
    fn offset(&mut self) -> Option<i64> {
        if self.skip(b'Z') {
            return Some(0);
        }
        let sign = match self.rest.first() {
            Some(b'+') => 1,
            Some(b'-') => -1,
            _ => return Some(0),
        };
        self.rest = &self.rest[1..];
        let hours = self.number(2..=2)?;
        let minutes = self.minutes_or_seconds()?;
        let seconds = self.minutes_or_seconds()?;
        Some(sign * (hours * 3600 + minutes * 60 + seconds))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn parses_postgres_output() {
        let check = |text: &str, amqp: Option<u64>, rfc3339: Option<&str>| {
            let timestamp = Timestamp::parse(text).unwrap_or_else(|| panic!("{text}"));
            assert_eq!(timestamp.amqp(), amqp, "{text}");
            assert_eq!(timestamp.rfc3339().as_deref(), rfc3339, "{text}");
        };
        check("2026-11-29 20:11:38.123456+00", Some(1_795_983_098), Some("2026-11-29T20:11:38.123456Z"));
        check("2026-11-29T20:11:38.123456789Z", Some(1_795_983_098), Some("2026-11-29T20:11:38.123456Z"));
        check("2026-11-29 20:11:38.1+00", Some(1_795_983_098), Some("2026-11-29T20:11:38.100000Z"));
        check("2026-11-29 20:11:38+00", Some(1_795_983_098), Some("2026-11-29T20:11:38.000000Z"));
        check("2026-11-29 20:11:38", Some(1_795_983_098), Some("2026-11-29T20:11:38.000000Z"));
        check("2026-11-29", Some(1_795_910_400), Some("2026-11-29T00:00:00.000000Z"));
        check("2026-11-30 01:41:38.5+05:30", Some(1_795_983_098), Some("2026-11-29T20:11:38.500000Z"));
        check("2026-11-29 16:41:38-03:30", Some(1_795_983_098), Some("2026-11-29T20:11:38.000000Z"));
        check("1880-01-01 05:53:28+05:53:28", None, Some("1880-01-01T00:00:00.000000Z"));
        check("2024-02-29 23:59:59.999999+00", Some(1_709_251_199), Some("2024-02-29T23:59:59.999999Z"));
        check("1970-01-01 00:00:00+00", Some(0), Some("1970-01-01T00:00:00.000000Z"));
        check("1969-12-31 23:59:59.5+00", None, Some("1969-12-31T23:59:59.500000Z"));
        check("0001-01-01 00:00:00+00", None, Some("0001-01-01T00:00:00.000000Z"));
        check("0001-12-31 23:59:59+00 BC", None, None);
        check("4714-11-24 00:00:00+00 BC", None, None);
        check("9999-12-31 23:59:59.999999+00", Some(253_402_300_799), Some("9999-12-31T23:59:59.999999Z"));
        check("9999-12-31 23:59:59-01", Some(253_402_304_399), None);
        check("10000-01-01 00:00:00+00", Some(253_402_300_800), None);
        check("294276-12-31 23:59:59.999999+00", Some(9_224_318_015_999), None);
        check("infinity", None, None);
        check("-infinity", None, None);
    }

    #[test]
    fn rejects_other_formats() {
        for text in [
            "",
            "now",
            "Infinity",
            "2026-11-29 20:11:38.+00",
            "2026-11-29 20:11:38.1234567890+00",
            "2026-11-29 20:11:60+00",
            "2026-11-29 24:00:00+00",
            "2026-11-29 20+00",
            "2026-11-29 20:11:38+0",
            "2026-11-29 20:11:38+00:60",
            "2026-11-29 20:11:38+00 AD",
            "2026-11-29 ",
            "2026-11-29BC",
            "2026-13-01",
            "2026-00-01",
            "2026-02-29",
            "2026-02-00",
            "0000-01-01",
            "26-01-01",
            "29/11/2026",
            "1234567-01-01",
            "1795983098",
            "２026-01-01",
        ] {
            assert_eq!(Timestamp::parse(text), None, "{text:?}");
        }
    }

    proptest! {
        #[test]
        fn times_round_trip(unix_s in -62_135_596_800_i64..=253_402_300_799, micros in 0_u32..1_000_000) {
            let time = Timestamp::At { unix_s, micros };
            prop_assert_eq!(time.rfc3339().and_then(|text| Timestamp::parse(&text)), Some(time));
        }

        #[test]
        fn arbitrary_text_does_not_panic(text in "[-+0-9 :.TZBC]{0,40}|\\PC*") {
            let _ = Timestamp::parse(&text);
        }
    }
}
