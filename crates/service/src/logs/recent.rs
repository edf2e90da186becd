//! Keeps the most recent warnings and errors for the status page. Their number and length are bounded.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::layer::Context;

/// How many lines are kept.
const LINES: usize = 10;
/// Longer lines are truncated to this many characters.
const LENGTH_MAX: usize = 600;

/// A logged warning or error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Line {
    /// When it was logged, in seconds since the Unix epoch.
    pub(crate) unix_s: i64,
    pub(crate) is_error: bool,
    /// The message and its fields, formatted as in the log.
    pub(crate) text: String,
}

/// A `tracing` layer that stores the most recent lines. Clones share the buffer.
#[derive(Clone, Debug, Default)]
pub struct Recent(Arc<Mutex<VecDeque<Line>>>);

impl Recent {
    /// The stored lines, newest first.
    pub(crate) fn lines(&self) -> Vec<Line> {
        self.0.lock().iter().rev().cloned().collect()
    }

    fn keep(&self, line: Line) {
        let mut lines = self.0.lock();
        if lines.len() == LINES {
            lines.pop_front();
        }
        lines.push_back(line);
    }
}

impl<S: Subscriber> Layer<S> for Recent {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let level = *event.metadata().level();
        if level > Level::WARN {
            return;
        }
        let mut text = String::new();
        if DefaultFields::new().format_fields(Writer::new(&mut text), event).is_err() {
            return;
        }
        if let Some((end, _)) = text.char_indices().nth(LENGTH_MAX) {
            text.truncate(end);
            text.push('…');
        }
        self.keep(Line { unix_s: unix_s(), is_error: level == Level::ERROR, text });
    }
}

/// The time, in seconds since the Unix epoch.
pub(crate) fn unix_s() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(now.as_secs()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::prelude::*;
    use tracing_subscriber::registry;

    use super::*;

    #[test]
    fn the_last_warnings_are_kept_as_they_were_logged() {
        let recent = Recent::default();
        tracing::subscriber::with_default(registry().with(recent.clone()), || {
            for number in 0..20 {
                tracing::warn!(position = %"0/1/2", number, "lost {number}");
                tracing::info!("found again");
            }
            tracing::error!("{}", "é".repeat(LENGTH_MAX + 1));
        });
        let lines = recent.lines();
        assert_eq!(lines.len(), LINES);
        assert_eq!(lines[0].text, "é".repeat(LENGTH_MAX) + "…");
        assert!(lines[0].is_error && !lines[1].is_error && lines[1].unix_s > 0);
        assert_eq!(lines[1].text, "lost 19 position=0/1/2 number=19");
        assert_eq!(lines[9].text, "lost 11 position=0/1/2 number=11");
    }
}
