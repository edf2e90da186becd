//! Reads the values of options that take a time.
//!
//! PostgreSQL evaluates absolute times, because it has the time zones and the clock that the events have. It guesses
//! where people's habits differ, so such parts are first rewritten in ISO form, or refused if they have two meanings.

use std::collections::BTreeSet;
use std::ops::Range;

use postrider_config::age::age;

const EXPECTED: &str =
    "expected a time such as 2026-12-03, '2026-12-03 10:00 +02:00' or yesterday, or an age such as 2h";

const MONTHS: [&str; 12] =
    ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];

/// Abbreviations that several populous time zones use.
const SHARED_ZONES: [&str; 4] = ["AMT", "AST", "CST", "IST"];

/// A point in time that has one meaning.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Time {
    /// The input for PostgreSQL's `timestamptz`.
    pub(crate) text: String,
    /// The seconds to subtract from it.
    pub(crate) ago_s: u64,
}

/// Parses an absolute time, or an age that counts back from now.
pub(crate) fn time(typed: &str) -> Result<Time, String> {
    let text = typed.replace(['\u{2212}', '\u{2013}', '\u{2011}'], "-");
    // JavaScript prints the zone's name in parentheses after its offset.
    let text = text.split_once(" (").filter(|_| text.ends_with(')')).map_or(&*text, |(time, _)| time);
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let relative = text.strip_prefix("now").unwrap_or(&text).trim_start();
    match age(relative.strip_prefix('-').unwrap_or(&text)) {
        Ok(age) => return Ok(Time { text: "now".to_owned(), ago_s: age.as_secs() }),
        Err(why) if is_meant_as_age(&text) => return Err(why),
        Err(_) => {}
    }
    if let Some(unix) = unix_time(&text) {
        return Ok(Time { text: unix, ago_s: 0 });
    }
    Ok(Time { text: with_iso_zone(&with_iso_date(&text)?)?, ago_s: 0 })
}

/// Parses a number of seconds, or an age, of up to a day.
pub(crate) fn seconds(text: &str) -> Result<u64, String> {
    let seconds = text.parse().or_else(|_| age(text).map(|age| age.as_secs()))?;
    if (1..=86_400).contains(&seconds) { Ok(seconds) } else { Err("expected 1 second to 1 day".to_owned()) }
}

fn is_meant_as_age(text: &str) -> bool {
    let unit = text.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
    let is_number_and_word = unit.len() < text.len() && unit.trim_start().chars().all(char::is_alphabetic);
    text.ends_with(" ago") || (is_number_and_word && !unit.is_empty() && month_name_at(text).is_none())
}

/// Converts seconds or milliseconds since 1970. PostgreSQL would read them as a date in a remote year.
fn unix_time(text: &str) -> Option<String> {
    let digits = text.strip_prefix('@').unwrap_or(text);
    let number = digits.parse::<i64>().ok().filter(|_| digits.starts_with('1'))?;
    match digits.len() {
        10 => postrider_relay::rfc3339_us(number * 1_000_000),
        13 => postrider_relay::rfc3339_us(number * 1000),
        _ => None,
    }
}

/// The places of the runs of characters that `belongs` accepts.
fn runs(text: &str, belongs: impl Fn(char) -> bool) -> Vec<Range<usize>> {
    let mut runs: Vec<Range<usize>> = Vec::new();
    for (at, character) in text.char_indices().filter(|(_, character)| belongs(*character)) {
        match runs.last_mut() {
            Some(run) if run.end == at => run.end += character.len_utf8(),
            _ => runs.push(at..at + character.len_utf8()),
        }
    }
    runs
}

fn month_name_at(text: &str) -> Option<usize> {
    let is_month = |word: &str| MONTHS.iter().any(|month| word.to_ascii_lowercase().starts_with(month));
    // The name of a zone can start like that of a month.
    let words = runs(text, |c| c.is_alphabetic() || c == '_').into_iter();
    let mut words =
        words.filter(|word| !text[..word.start].trim_end_matches('/').ends_with(char::is_alphabetic));
    words.find(|word| is_month(&text[word.clone()])).map(|word| word.start)
}

/// Rewrites a date whose order of day, month and year is not that of ISO 8601.
fn with_iso_date(text: &str) -> Result<String, String> {
    let is_time = |run: &Range<usize>| text[..run.start].ends_with(':') || text[run.end..].starts_with(':');
    let numbers: Vec<_> =
        runs(text, |c| c.is_ascii_digit()).into_iter().filter(|run| !is_time(run)).collect();
    let Some(first) = numbers.first() else {
        let names = ["now", "today", "yesterday", "tomorrow", "epoch", "infinity"];
        let is_named = names.iter().any(|name| text.to_ascii_lowercase().contains(name));
        return if is_named { Ok(text.to_owned()) } else { Err(EXPECTED.to_owned()) };
    };
    let short_year = || format!("{text:?} is ambiguous; write the year with four digits, as in 2026-12-03");
    if let Some(month) = month_name_at(text) {
        let is_clear = month < first.start || numbers.iter().any(|run| run.len() == 4);
        return if is_clear { Ok(text.to_owned()) } else { Err(short_year()) };
    }
    let is_joined =
        |a: &Range<usize>, b: &Range<usize>| matches!(text[a.end..b.start].trim(), "" | "." | "/" | "-");
    let Some([a, b, c]) =
        numbers.windows(3).find(|run| is_joined(&run[0], &run[1]) && is_joined(&run[1], &run[2]))
    else {
        let is_compact = first.start == 0 && first.len() > 4;
        return match first.len() {
            8 if ["19", "20"].iter().any(|century| text.starts_with(century)) => Ok(text.to_owned()),
            _ if is_compact => Err(format!("{text:?} is ambiguous; write the date as in 2026-12-03")),
            _ => Ok(text.to_owned()),
        };
    };
    if a.len() >= 4 {
        return Ok(text.to_owned());
    }
    let reading = |(year, month, day): (&Range<usize>, &Range<usize>, &Range<usize>)| {
        let number = |run: &Range<usize>| text[run.clone()].parse::<u32>().ok();
        let year = match (year.len(), number(year)?) {
            (4, year) => year,
            (2, year @ ..70) => 2000 + year,
            (2, year) => 1900 + year,
            _ => return None,
        };
        let (month, day) = (number(month)?, number(day)?);
        ((1..=12).contains(&month) && (1..=31).contains(&day)).then(|| format!("{year}-{month:02}-{day:02}"))
    };
    let readings: BTreeSet<_> = [(c, b, a), (c, a, b), (a, b, c)].into_iter().filter_map(reading).collect();
    match &Vec::from_iter(readings)[..] {
        [] => Err(EXPECTED.to_owned()),
        [date] => Ok(format!("{}{date}{}", &text[..a.start], &text[c.end..])),
        dates => Err(format!("{} is ambiguous; write {}", &text[a.start..c.end], dates.join(" or "))),
    }
}

/// Rewrites `UTC+2` as `+2`. PostgreSQL follows POSIX, in which that sign means west of Greenwich.
fn with_iso_zone(text: &str) -> Result<String, String> {
    let mut result = text.to_owned();
    for word in runs(text, char::is_alphabetic).into_iter().rev() {
        let (name, after) = (text[word.clone()].to_ascii_uppercase(), &text[word.end..]);
        let is_utc = matches!(&*name, "UTC" | "GMT" | "UT" | "Z");
        let offset = if is_utc { after.trim_start() } else { after }.strip_prefix(['+', '-']);
        let has_offset =
            offset.is_some_and(|rest| rest.trim_start().starts_with(|c: char| c.is_ascii_digit()));
        let before = text[..word.start].trim_end();
        let follows_offset =
            before.rsplit(' ').next().is_some_and(|last| last.len() > 1 && last.starts_with(['+', '-']));
        let is_part_of_name = before.ends_with('/');
        let is_zone = name.len() >= 3 && month_name_at(&name).is_none();
        let is_posix = has_offset || after.starts_with(|c: char| c.is_ascii_digit());
        if is_utc && has_offset && !is_part_of_name {
            result.replace_range(word.start..text.len() - after.trim_start().len(), " ");
        } else if is_zone && is_posix && !text.ends_with("DT")
            || SHARED_ZONES.contains(&&*name) && !follows_offset
        {
            let zone = text[word.start..].split(' ').next().unwrap_or_default();
            return Err(format!(
                "the zone {zone} is ambiguous; write an offset such as +02:00 or a name such as Europe/Athens"
            ));
        } else if is_zone && after.is_empty() && follows_offset {
            // Go prints the offset and then its abbreviation.
            result.truncate(before.len());
        }
    }
    Ok(result.split_whitespace().collect::<Vec<_>>().join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clear_times_are_passed_on_unchanged() {
        for text in [
            "2026-12-03",
            "2026/12/3 10:00",
            "2026-12-03T10:00:00.5Z",
            "2026-12-03 10:00:00-05",
            "2026-12-03 10:00 UTC",
            "2026-12-03 10:00 PM CET",
            "2026-12-03 10:00 EST5EDT",
            "2026-12-03 10:00 Europe/Mariehamn",
            "20261203",
            "20261203T100000",
            "Dec 3, 2026",
            "3-Dec-2026 10:00",
            "Thu, 03 Dec 2026 10:00:00 +0200",
            "yesterday 10:00",
            "now",
            "-infinity",
        ] {
            assert_eq!(time(text), Ok(Time { text: text.to_owned(), ago_s: 0 }));
        }
    }

    #[test]
    fn times_that_postgresql_would_misread_are_rewritten() {
        for (typed, text) in [
            ("2026-12-03 10:00 UTC+2", "2026-12-03 10:00 +2"),
            ("2026-12-03 10:00gmt -05:30", "2026-12-03 10:00 -05:30"),
            ("2026\u{2011}12\u{2011}03\u{a0}10:00 UTC\u{2212}3", "2026-12-03 10:00 -3"),
            ("Thu Dec 03 2026 10:00:00 GMT+0200 (Eastern European Time)", "Thu Dec 03 2026 10:00:00 +0200"),
            ("2026-12-03 10:00:00 +0800 CST", "2026-12-03 10:00:00 +0800"),
            ("25.12.2026 10:00", "2026-12-25 10:00"),
            ("25. 12. 2026", "2026-12-25"),
            ("12/25/26", "2026-12-25"),
            ("10:00 3/3/2026", "10:00 2026-03-03"),
            ("1796292000", "2026-12-03T10:00:00.000000Z"),
            ("1796292000500", "2026-12-03T10:00:00.500000Z"),
        ] {
            assert_eq!(time(typed), Ok(Time { text: text.to_owned(), ago_s: 0 }), "{typed}");
        }
    }

    #[test]
    fn an_age_counts_back_from_now() {
        for typed in ["2h", "2 hours ago", "-2h", "now-2h", "now - 120 min"] {
            assert_eq!(time(typed), Ok(Time { text: "now".to_owned(), ago_s: 7200 }), "{typed}");
        }
    }

    #[test]
    fn ambiguous_times_are_refused() {
        for (typed, why) in [
            ("03.12.2026", "write 2026-03-12 or 2026-12-03"),
            ("3/12/2026 10:00", "ambiguous"),
            ("03 12 2026", "ambiguous"),
            ("26-12-03", "ambiguous"),
            ("261203", "ambiguous"),
            ("03122026", "ambiguous"),
            ("03-Dec-26", "four digits"),
            ("2026-12-03 10:00 IST", "zone IST"),
            ("2026-12-03 10:00 CET+1", "zone CET+1"),
            ("2026-12-03 10:00 UTC2", "zone UTC2"),
            ("2026-12-03 10:00 Etc/GMT+2", "zone GMT+2"),
            ("1M", "minutes or months"),
            ("2 months ago", "vary in length"),
            ("32.13.2026", "expected a time"),
            ("10:00", "expected a time"),
            ("", "expected a time"),
        ] {
            assert!(time(typed).is_err_and(|error| error.contains(why)), "{typed}: {:?}", time(typed));
        }
    }

    #[test]
    fn a_wait_is_seconds_or_an_age() {
        assert_eq!(["90", "90s", "1.5m"].map(seconds), [Ok(90), Ok(90), Ok(90)]);
        assert!(["0", "0s", "2d", "-1", "soon"].map(seconds).iter().all(Result::is_err));
    }
}
