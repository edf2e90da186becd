//! Guesses from names what a poller's status column and its values mean. The guesses lead only to proposals, warnings and
//! refusals, and never to a mark.

use postrider_postgres::TypeClass;

use super::column_values::DeclaredValues;
use super::sample::TableColumn;

/// What may precede `status` or `state` in the column's name. Other words, as in `order_status`, describe the event.
const QUALIFIERS: &str =
    "outbox event message delivery publish publication publishing processing process send dispatch relay";
const SENT: &str = "sent published processed delivered dispatched relayed done completed complete succeeded success finished acked";
/// The values of a row that waits for the poller, or that the poller is working on.
const UNSENT: &str = "new pending created ready queued waiting scheduled unsent unpublished unprocessed notsent notpublished \
    retry retrying claimed locked reserved leased picked processing inprogress inflight sending publishing dispatching";

/// The number of rows with each value, most frequent first. `None` is NULL.
pub(crate) type Counts = [(Option<String>, u64)];

fn comparable(name: &str) -> String {
    name.chars().filter(char::is_ascii_alphanumeric).collect::<String>().to_lowercase()
}

fn is_among(words: &str, value: &str) -> bool {
    let value = comparable(value);
    words.split_whitespace().any(|word| word == value)
}

/// Whether the column probably holds a poller's progress.
pub(crate) fn is_status(column: &TableColumn) -> bool {
    let name = comparable(&column.name);
    let name = name.strip_suffix("code").or_else(|| name.strip_suffix("id")).unwrap_or(&name);
    let qualifier = name.strip_suffix("status").or_else(|| name.strip_suffix("state"));
    matches!(column.class, TypeClass::Text | TypeClass::Integer)
        && qualifier.is_some_and(|qualifier| qualifier.is_empty() || is_among(QUALIFIERS, qualifier))
}

/// Whether a row with `value` is probably not finished. A number is, if it lies between a value to send and `published`.
pub(crate) fn looks_unsent(value: &str, unpublished: &[&str], published: Option<&str>) -> bool {
    let number = |text: &str| text.trim().parse::<i64>().ok();
    let (Some(value), Some(published)) = (number(value), published.and_then(number)) else {
        return is_among(UNSENT, value);
    };
    unpublished.iter().filter_map(|first| number(first)).any(|first| first < value && value < published)
}

/// Guesses the value of a row that is sent.
pub(crate) fn guess_published(counts: &Counts, declared: &DeclaredValues) -> Option<String> {
    let is_initial = |value: &str| declared.default.as_deref() == Some(value) || is_among(UNSENT, value);
    let found = || counts.iter().filter_map(|(value, rows)| Some((value.as_deref()?, *rows)));
    let mut values = found().map(|(value, _)| value).chain(declared.listed.iter().map(String::as_str));
    if let Some(value) = values.find(|value| is_among(SENT, value)) {
        return Some(value.to_owned());
    }
    // Most finished rows were sent, and a later stage usually has a higher number.
    let finished: Vec<_> = found().filter(|(value, _)| !is_initial(value)).collect();
    let (most_frequent, most_rows) = *finished.first()?;
    let common = finished.iter().filter(|(_, rows)| 2 * rows >= most_rows);
    let highest = common.filter_map(|(value, _)| value.parse::<i64>().ok()).max();
    Some(highest.map_or_else(|| most_frequent.to_owned(), |number| number.to_string()))
}

/// Guesses the values of the rows that still have to be sent, as `outbox.unpublished_values` lists them.
pub(crate) fn guess_unpublished(counts: &Counts, declared: &DeclaredValues, published: &str) -> Vec<String> {
    /// Consecutive numbers are stages, of which a short one may have no row at the moment.
    const STAGES_MAX: i64 = 4;
    let mut known = declared.listed.clone();
    known.extend(counts.iter().filter_map(|(value, _)| value.clone()));
    let mut values = Vec::from_iter(declared.default.clone());
    if let Ok(last) = published.parse::<i64>() {
        let mut numbers: Vec<i64> = known.iter().filter_map(|value| value.parse().ok()).collect();
        let first = values.first().and_then(|value| value.parse().ok()).or(numbers.iter().copied().min());
        let first = first.filter(|first| *first != last).unwrap_or(0);
        numbers.extend((first..last).filter(|_| last.saturating_sub(first) <= STAGES_MAX));
        numbers.sort_unstable();
        values.extend(
            numbers.into_iter().filter(|number| (first..last).contains(number)).map(|it| it.to_string()),
        );
    } else {
        values.extend(known.into_iter().filter(|value| is_among(UNSENT, value)));
    }
    values.extend(counts.iter().any(|(value, _)| value.is_none()).then(|| "null".to_owned()));
    let mut distinct = Vec::new();
    for value in values {
        if value != published && !distinct.contains(&value) {
            distinct.push(value);
        }
    }
    // The setting cannot be empty, but a poller that keeps up leaves only sent rows.
    if distinct.is_empty() {
        let listed = declared.listed.iter().find(|value| *value != published);
        distinct.push(listed.map_or("pending", String::as_str).to_owned());
    }
    distinct
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_guessed_from_names_numbers_and_counts() {
        for (rows, default, listed, published, unpublished) in [
            ("sent=9 new=2", "new", "new claimed sent failed", "sent", "new claimed"),
            ("PENDING=5 IN_PROGRESS=1 DEAD=1 DONE=1", "", "", "DONE", "PENDING IN_PROGRESS"),
            ("2=90 0=5 9=1", "0", "", "2", "0 1"),
            ("1=30 2=20 0=5", "", "", "2", "0 1"),
            ("30=90 10=5 20=1", "10", "", "30", "10 20"),
            ("ok=7 null=2", "", "", "ok", "null"),
            ("sent=9", "", "", "sent", "pending"),
            ("sent=9", "", "fresh sent", "sent", "fresh"),
        ] {
            let count = |item: &str| {
                let (value, rows) = item.split_once('=').expect("a count");
                ((value != "null").then(|| value.to_owned()), rows.parse().expect("a number"))
            };
            let counts: Vec<_> = rows.split(' ').map(count).collect();
            let declared = DeclaredValues {
                default: (!default.is_empty()).then(|| default.to_owned()),
                listed: listed.split_whitespace().map(str::to_owned).collect(),
                ..DeclaredValues::default()
            };
            assert_eq!(guess_published(&counts, &declared).as_deref(), Some(published), "{rows}");
            assert_eq!(guess_unpublished(&counts, &declared, published).join(" "), unpublished, "{rows}");
        }
    }

    #[test]
    fn a_stage_between_waiting_and_sent_is_unsent() {
        assert!(
            looks_unsent("Claimed", &["new"], Some("sent"))
                && !looks_unsent("failed", &["new"], Some("sent"))
        );
        assert!(looks_unsent("1", &["0"], Some("2")) && !looks_unsent("3", &["0"], Some("2")));
    }
}
