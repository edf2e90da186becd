//! Decides whether a row is scheduled for later, and for when.

use super::Mapping;
use crate::message::{MappingError, Reason};
use crate::outbox::{Cell, Row, Timestamp};

const SECOND_US: i64 = 1_000_000;
/// How far the application's clock may be ahead of the database's.
const CLOCK_SKEW_US: i64 = SECOND_US;

impl Mapping {
    /// The row's due time in microseconds since the Unix epoch, or `None` for an ordinary event. `i64::MAX` is
    /// `infinity`.
    ///
    /// A row is scheduled if it is due after its commit. For a copy in a backfill or a replay, the time of the insert,
    /// or else that of the event, stands in for the commit. A cancellation therefore still applies when the due time has
    /// passed meanwhile.
    ///
    /// An application may write its own "now" into both the due time and the event's time. If its clock is a little ahead,
    /// that row is still an ordinary event.
    pub(super) fn due(&self, row: &Row<'_>, is_copy: bool) -> Result<Option<i64>, MappingError> {
        let mut latest = None;
        for cell in self.due_cells(row) {
            if let Some(text) = cell.text()?.filter(|text| !text.is_empty()) {
                latest = latest.max(self.parse_due(row, cell, text, is_copy)?);
            }
        }
        Ok(latest)
    }

    /// Whether the row's due time lacks an offset, so that it is read as UTC.
    pub(super) fn due_lacks_offset(&self, row: &Row<'_>) -> bool {
        self.due_cells(row).filter_map(|cell| cell.text().ok()?).any(|text| {
            let day_and_time = text.splitn(3, '-').nth(2);
            day_and_time.is_some_and(|rest| !rest.contains(['Z', '+', '-']))
                && text.parse::<Timestamp>().is_ok()
        })
    }

    /// When the row was inserted, if its `insert_order` holds a time before the commit, or if the time of the
    /// commit is wrong.
    pub(super) fn inserted_us(&self, row: &Row<'_>) -> Option<i64> {
        const YEAR_2001_US: i64 = 1_000_000_000 * SECOND_US;
        let commit_us = self.commit_us(row);
        let inserted_us = row.inserted_us().filter(|us| (YEAR_2001_US..=commit_us).contains(us));
        inserted_us.or((commit_us != self.committed_us).then_some(commit_us))
    }

    /// The time of the row's commit.
    ///
    /// If a session with a replication origin sets no time, PostgreSQL streams 2000-01-01 or the time of the session's first
    /// commit. A later time in the row is then closer to the truth.
    fn commit_us(&self, row: &Row<'_>) -> i64 {
        let Some(read_us) = self.origin_read_us else { return self.committed_us };
        let written_us = row.inserted_us().or_else(|| Some(occurred_us(row)?.min(read_us)));
        written_us.unwrap_or(read_us).max(self.committed_us)
    }

    fn due_cells<'a>(&self, row: &Row<'a>) -> impl Iterator<Item = Cell<'a>> {
        let configured = self.settings.due.map(|number| row.extra(number));
        configured.into_iter().chain(row.default_due(self.settings.extras.len()))
    }

    fn parse_due(
        &self,
        row: &Row<'_>,
        cell: Cell<'_>,
        text: &str,
        is_copy: bool,
    ) -> Result<Option<i64>, MappingError> {
        let refuse = |why: &str| Err((Reason::Scheduled, cell.bad(why).1));
        let (occurred_us, committed_us) = (occurred_us(row), self.commit_us(row));
        let inserted_us = row.inserted_us().or(occurred_us).filter(|_| is_copy);
        let (due_us, written_us) = match (text.parse(), delay_us(text)) {
            (Ok(Timestamp::Infinite), _) if text.starts_with('-') => return Ok(None),
            (Ok(Timestamp::Infinite), _) => (i64::MAX, committed_us),
            (Ok(Timestamp::At { unix_s, micros }), _) => {
                let written_us = if is_copy { inserted_us.unwrap_or(0) } else { committed_us };
                (unix_us(unix_s, micros), written_us.min(committed_us))
            }
            (Err(_), Some(delay_us)) => {
                let written_us = inserted_us.unwrap_or(committed_us);
                (written_us.saturating_add(delay_us), written_us)
            }
            (Err(_), None) if is_no_delay(text) => return Ok(None),
            (Err(_), None) => {
                return refuse(
                    "contains neither a time nor a delay in days and hours, such as 2 days 01:30:00",
                );
            }
        };
        let has_seq = row.aggregate_seq.text().is_ok_and(|seq| seq.is_some());
        let is_immediate = Some(due_us) <= occurred_us && due_us <= written_us.saturating_add(CLOCK_SKEW_US);
        if due_us <= written_us || is_immediate || (has_seq && due_us <= committed_us) {
            Ok(None)
        } else if has_seq {
            refuse("schedules an event that has an aggregate_seq, for which an inbox would wait")
        } else {
            Ok(Some(due_us))
        }
    }
}

fn occurred_us(row: &Row<'_>) -> Option<i64> {
    let Ok(Some(Timestamp::At { unix_s, micros })) = row.occurred_at.parse("timestamp") else { return None };
    Some(unix_us(unix_s, micros))
}

/// Whether the text is a duration of zero or less, in any unit and in the style of PostgreSQL or ISO 8601.
fn is_no_delay(text: &str) -> bool {
    let amount = text.trim_start_matches(['-', 'P', 'T']);
    let is_zero = !text.contains(|digit| matches!(digit, '1'..='9'));
    // PostgreSQL prints a plus sign before a positive part that follows a negative one.
    let is_negative = text.starts_with('-') && !text.contains('+');
    amount.starts_with(|first: char| first.is_ascii_digit()) && (is_zero || is_negative)
}

fn unix_us(unix_s: i64, micros: u32) -> i64 {
    unix_s.saturating_mul(SECOND_US).saturating_add(micros.into())
}

/// Parses a PostgreSQL interval without months (`2 days 01:30:00.5`) or a .NET `TimeSpan` (`2.01:30:00.5`).
fn delay_us(text: &str) -> Option<i64> {
    let number = |digits: &str| {
        digits.bytes().all(|byte| byte.is_ascii_digit()).then(|| digits.parse::<i64>().ok())?
    };
    let (days, time) = match text.split_once(" day") {
        Some((days, rest)) => (days, rest.strip_prefix('s').unwrap_or(rest).trim_start()),
        None => text.split_once('.').filter(|(days, _)| !days.contains(':')).unwrap_or(("0", text)),
    };
    let time = if time.is_empty() && text.contains(" day") { "0:0:0" } else { time };
    let (time, fraction) = time.split_once('.').unwrap_or((time, "0"));
    let [hours, minutes, seconds] = <[&str; 3]>::try_from(time.split(':').collect::<Vec<_>>()).ok()?;
    let seconds = [(days, 86_400), (hours, 3600), (minutes, 60), (seconds, 1)]
        .into_iter()
        .try_fold(0_i64, |sum, (digits, unit)| sum.checked_add(number(digits)?.checked_mul(unit)?))?;
    // A `TimeSpan` has seven digits. Rounding up keeps the event from being early.
    let ticks = number(format!("{fraction:0<7}").get(..7)?)?;
    seconds.checked_mul(SECOND_US)?.checked_add((ticks + 9) / 10)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mapping::Settings;
    use crate::outbox::RelationName;
    use crate::pgoutput::Value;

    #[test]
    fn delays_are_read_as_postgresql_and_dotnet_print_them() {
        for (text, seconds) in [("00:05:00", 300), ("1 day", 86_400), ("2 days 01:00:01", 176_401)] {
            assert_eq!(delay_us(text), Some(seconds * SECOND_US), "{text}");
        }
        assert_eq!(delay_us("1.00:00:00.5"), Some(86_400_500_000));
        assert_eq!(delay_us("00:00:00.0000001"), Some(1));
        for text in
            ["5", "1.5", "1.", "1 mon", "1 mon 2 days", "-00:01:00", "1:2", "soon", "99999999999999999 days"]
        {
            assert_eq!(delay_us(text), None, "{text}");
        }
    }

    /// Maps a row of `table` that is committed 100 s after the epoch, and returns its due time.
    fn due(table: &str, columns: &[(&str, &str)], is_copy: bool) -> Result<Option<i64>, Reason> {
        let mut mapping = Mapping::new(Settings::default());
        mapping.set_commit_time(100 * SECOND_US);
        let names = columns.iter().map(|(name, _)| (*name, 25));
        let layout = mapping.layout(RelationName::new("postrider", table), names);
        let values: Vec<_> = columns.iter().map(|(_, text)| Value::Text(text.as_bytes())).collect();
        layout.with_row(&values, |row| mapping.due(row, is_copy)).map_err(|(reason, _)| reason)
    }

    #[test]
    fn a_row_is_scheduled_if_it_is_due_after_its_commit() {
        let at = |text| due("outbox", &[("due_at", text)], false);
        assert_eq!(at("1970-01-01 00:01:40+00"), Ok(None));
        assert_eq!(at("1970-01-01 00:01:40.000001+00"), Ok(Some(100 * SECOND_US + 1)));
        assert_eq!(at("00:00:05"), Ok(Some(105 * SECOND_US)));
        assert_eq!((at("infinity"), at("-infinity"), at("0")), (Ok(Some(i64::MAX)), Ok(None), Ok(None)));
        assert_eq!((at("5"), at("1 mon")), (Err(Reason::Scheduled), Err(Reason::Scheduled)));
        assert_eq!((at("-00:00:05"), at("-1 days +25:00:00")), (Ok(None), Err(Reason::Scheduled)));
        assert_eq!(
            (at("PT0S"), at("tomorrow 00:00"), at("-soon")),
            (Ok(None), Err(Reason::Scheduled), Err(Reason::Scheduled))
        );
        assert_eq!(due("events", &[("due_at", "infinity")], false), Ok(None), "another table");
        let numbered = due("outbox", &[("due_at", "infinity"), ("aggregate_seq", "1")], false);
        assert_eq!(numbered, Err(Reason::Scheduled));
    }

    #[test]
    fn a_row_that_is_due_at_its_own_time_is_ordinary_if_the_clocks_nearly_agree() {
        let at = |due_at: &str, occurred_at: &str| {
            let [due_at, occurred_at] =
                [due_at, occurred_at].map(|second| format!("1970-01-01 00:01:{second}+00"));
            due("outbox", &[("due_at", &due_at), ("occurred_at", &occurred_at)], false)
        };
        assert_eq!((at("40.05", "40.05"), at("41", "50")), (Ok(None), Ok(None)));
        assert_eq!(at("40.05", "40.04"), Ok(Some(100_050_000)));
        assert_eq!(at("41.5", "41.5"), Ok(Some(101_500_000)));
    }

    #[test]
    fn with_a_replication_origin_a_delay_counts_from_the_later_of_the_commit_and_the_row() {
        let due = |committed_s: i64, column: (&str, &str)| {
            let mut mapping = Mapping::new(Settings::default());
            mapping.set_commit_time(committed_s * SECOND_US);
            mapping.origin_read_us = Some(90 * SECOND_US);
            let layout = mapping.layout(
                RelationName::new("postrider", "outbox"),
                [("due_at", 25), (column.0, 25)].into_iter(),
            );
            let values = ["00:00:05", column.1].map(|text| Value::Text(text.as_bytes()));
            layout.with_row(&values, |row| mapping.due(row, false)).unwrap().unwrap() / SECOND_US
        };
        assert_eq!(due(0, ("insert_order", "30000000")), 35);
        assert_eq!(due(0, ("occurred_at", "1970-01-01 00:00:40+00")), 45);
        assert_eq!(due(50, ("occurred_at", "1970-01-01 00:00:40+00")), 55);
        assert_eq!(due(0, ("occurred_at", "2000-01-01 00:00:00+00")), 95);
        assert_eq!(due(0, ("other", "")), 95);
    }

    #[test]
    fn a_time_without_an_offset_is_noticed() {
        let mapping = Mapping::new(Settings::default());
        let layout = mapping.layout(RelationName::new("postrider", "outbox"), [("due_at", 25)].into_iter());
        let lacks_offset = |text: &str| {
            layout.with_row(&[Value::Text(text.as_bytes())], |row| mapping.due_lacks_offset(row))
        };
        assert!(["2026-12-03", "2026-12-03T10:00", "2026-12-03 10:00:00.5"].into_iter().all(lacks_offset));
        assert!(
            !["2026-12-03T10:00Z", "2026-12-03 10:00-05", "infinity", "00:05:00", ""]
                .into_iter()
                .any(lacks_offset)
        );
    }

    #[test]
    fn a_logical_message_can_have_a_due_time() {
        let mapping = Mapping::new(Settings::default());
        let content =
            br#"{"aggregate_type": "a", "aggregate_id": "1", "event_type": "e", "due_at": "infinity"}"#;
        assert_eq!(mapping.map_message(content, crate::Position::default()).due_us, Some(i64::MAX));
    }

    #[test]
    fn a_copy_is_scheduled_if_it_was_due_after_the_time_of_its_event() {
        let copy = |text| due("outbox", &[("due_at", text), ("occurred_at", "1970-01-01 00:00:10+00")], true);
        assert_eq!(copy("1970-01-01 00:00:10+00"), Ok(None));
        assert_eq!(copy("1970-01-01 00:00:20+00"), Ok(Some(20 * SECOND_US)));
        assert_eq!(copy("00:00:05"), Ok(Some(15 * SECOND_US)));
    }

    #[test]
    fn the_time_of_the_insert_counts_before_that_of_the_event() {
        let copy = |due_at, occurred_at| {
            due(
                "outbox",
                &[("due_at", due_at), ("occurred_at", occurred_at), ("insert_order", "30000000")],
                true,
            )
        };
        assert_eq!(copy("1970-01-01 00:00:40+00", "1970-01-01 00:00:40+00"), Ok(Some(40 * SECOND_US)));
        assert_eq!(copy("1970-01-01 00:00:20+00", "1970-01-01 00:00:10+00"), Ok(None));
        assert_eq!(copy("00:00:05", "1970-01-01 00:00:10+00"), Ok(Some(35 * SECOND_US)));
    }
}
