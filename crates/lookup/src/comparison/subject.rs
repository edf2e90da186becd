//! Describes the consumer that is compared.

use postrider_config::Consumer;

use crate::consumers::Described;

/// A consumer to compare.
pub struct Subject<'a> {
    pub name: &'a str,
    pub source: Option<&'a str>,
    pub bind: &'a [String],
    pub exchange: Option<&'a str>,
    pub queue: Option<&'a str>,
    /// The time from which it must have every event.
    pub since: Option<String>,
    /// It is to begin with the history, which has not been sent yet.
    pub awaits_history: bool,
    /// The section that the other fields come from. Its queue was bound with these values, so they cannot be mistyped.
    pub section: Option<&'a Consumer>,
}

impl<'a> Subject<'a> {
    pub fn of_section(Described { consumer, since, is_started }: Described<'a>) -> Self {
        Self {
            name: &consumer.name,
            source: consumer.source.as_deref(),
            bind: &consumer.bind,
            exchange: consumer.exchange.as_deref(),
            queue: Some(&consumer.queue),
            since,
            awaits_history: consumer.history && !is_started,
            section: Some(consumer),
        }
    }

    /// The queue to which the missing events may be replayed directly. Without `--bind`, they include those that the queue's
    /// bindings keep out on purpose.
    pub fn replay_queue(&self) -> Option<&'a str> {
        self.queue.filter(|_| !self.bind.is_empty())
    }
}
