//! Formats the described consumers for `postrider status`.

use std::fmt::Write as _;

use postrider_lookup::watch::Reading;
use postrider_service::http::consumer_table::{COLUMNS, cells, explanation, rows};
use postrider_terminal::color::{self, title};
use postrider_terminal::table::{Table, escape};

/// A table of the figures, followed by each consumer's problems and next command.
pub(super) fn text(reading: &Reading) -> String {
    let consumers = rows(reading);
    let figures: Vec<_> =
        consumers.iter().map(|consumer| cells(consumer).iter().map(|cell| escape(cell)).collect()).collect();
    let mut text = format!("{}  as of {} s ago\n\n", title("consumers"), reading.age().as_secs());
    text += &Table::new(&COLUMNS).render(&figures);
    for consumer in consumers {
        let Some(next) = &consumer.next else { continue };
        let state = if consumer.problems.is_empty() {
            "It has deferred messages.".to_owned()
        } else {
            color::error(&escape(&explanation(consumer)))
        };
        let _ = write!(text, "\n{}: {state}\n  next: {next}\n", title(&escape(&consumer.name)));
    }
    text
}
