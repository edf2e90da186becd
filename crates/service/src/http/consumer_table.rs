//! The table of the described consumers, which the status page and `postrider status` both show.

use std::time::Duration;

use indicatif::HumanCount;
use postrider_lookup::watch::{Count, Inbox, Precision, Queue, Reading, Watched};

use super::page::labels::duration;

/// The titles of the columns.
pub const COLUMNS: [&str; 8] =
    ["consumer", "inbox", "last handled", "deferred", "stopped", "oldest", "in queue", "pruning"];

const UNKNOWN: &str = "unknown";

/// The consumers with problems, followed by the others.
pub fn rows(reading: &Reading) -> Vec<&Watched> {
    let mut rows: Vec<_> = reading.list.iter().collect();
    rows.sort_by_key(|consumer| consumer.problems.is_empty());
    rows
}

/// One unescaped text for each of [`COLUMNS`].
pub fn cells(consumer: &Watched) -> [String; 8] {
    let time = |seconds| duration(Duration::from_secs(seconds));
    let [inbox, last_handled, deferred, stopped, oldest] = match &consumer.inbox {
        Inbox::None => ["none", "-", "-", "-", "-"].map(str::to_owned),
        Inbox::Unreadable { .. } => ["unreadable", UNKNOWN, UNKNOWN, UNKNOWN, UNKNOWN].map(str::to_owned),
        Inbox::Readable(figures) => [
            "readable".to_owned(),
            figures.last_handled_s.map_or_else(|| "no record".to_owned(), |age| time(age) + " ago"),
            count(figures.deferred),
            count(figures.stopped),
            figures.oldest_s.map_or_else(|| "-".to_owned(), time),
        ],
    };
    let queue = match consumer.queue {
        Queue::Unknown => UNKNOWN.to_owned(),
        Queue::Missing => "no queue".to_owned(),
        Queue::Counted { messages } => HumanCount(messages).to_string(),
    };
    let pruning =
        consumer.holds_pruning.map_or(UNKNOWN, |holds| if holds { "held back" } else { "not held" });
    [consumer.name.clone(), inbox, last_handled, deferred, stopped, oldest, queue, pruning.to_owned()]
}

/// The consumer's problems, followed by the error that makes its inbox unreadable.
pub fn explanation(consumer: &Watched) -> String {
    let problems = consumer.problems.join(" ");
    match &consumer.inbox {
        Inbox::Unreadable { error } => format!("{problems} The error was: {error}"),
        _ => problems,
    }
}

fn count(count: Count) -> String {
    let Some(messages) = count.known() else { return UNKNOWN.to_owned() };
    match count.precision {
        Precision::Exact => HumanCount(messages).to_string(),
        Precision::AtLeast => format!("at least {}", HumanCount(messages)),
        Precision::Estimated => {
            // A sample supports two digits.
            let unit = 10_u64.pow(messages.ilog10().saturating_sub(1));
            format!("about {}", HumanCount((messages + unit / 2) / unit * unit))
        }
    }
}
