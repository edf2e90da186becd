//! Describes the consumer that is compared.

use postrider_config::Consumer;
use postrider_postgres::consumers::Owed;

use crate::consumers::Described;

/// A consumer to compare.
pub struct Subject<'a> {
    pub name: &'a str,
    pub source: Option<&'a str>,
    pub bind: &'a [String],
    pub exchange: Option<&'a str>,
    pub queue: Option<&'a str>,
    /// The periods whose events it must have, if it has a section.
    pub owed: Vec<Owed>,
    /// The earliest start of those periods.
    pub since: Option<String>,
    /// The past events of a pattern have not been sent yet.
    pub awaits_history: bool,
    /// The section that the other fields come from. Its queue was bound with these values, so they cannot be mistyped.
    pub section: Option<&'a Consumer>,
}

impl<'a> Subject<'a> {
    pub fn of_section(described: Described<'a>) -> Self {
        let awaits_history = described.awaits_history();
        let Described { consumer, patterns, since } = described;
        Self {
            name: &consumer.name,
            source: consumer.source.as_deref(),
            bind: &consumer.bind,
            exchange: consumer.exchange.as_deref(),
            queue: Some(&consumer.queue),
            since,
            owed: patterns,
            awaits_history,
            section: Some(consumer),
        }
    }

    /// The queue to which the missing events may be replayed directly. Without `--bind`, they include those that the queue's
    /// bindings keep out on purpose.
    pub fn replay_queue(&self) -> Option<&'a str> {
        self.queue.filter(|_| !self.bind.is_empty())
    }
}
