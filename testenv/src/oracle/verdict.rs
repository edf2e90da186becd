//! The oracle's report.

use std::fmt;

use anyhow::{Result, bail};

use super::quarantine::QuarantineRow;
use super::truth::{Event, Truth};
use crate::delivery::Delivery;

/// The number of examples printed for each kind of violation.
const MAX_EXAMPLES: usize = 5;

/// Counts and violations from one check. `Display` prints a table with a few examples of each violation.
#[derive(Clone, Debug, Default)]
pub struct Verdict {
    /// Events in committed transactions.
    pub committed: usize,
    /// Events that were written and rolled back.
    pub rolled_back: u64,
    /// Committed events that arrived at least once.
    pub delivered: usize,
    /// Committed events that were quarantined and not delivered.
    pub quarantined: usize,
    /// All messages from the relay, including duplicates and uncommitted events.
    pub deliveries: usize,
    /// Messages that the broker redelivered after the consumer reconnected.
    pub redelivered: usize,
    /// All duplicates, whether allowed or not.
    pub duplicates: usize,
    /// Committed events that were never delivered.
    pub lost: Vec<Violation>,
    /// Delivered events that were never committed.
    pub ghosts: Vec<Violation>,
    /// Events first delivered after a later event of their aggregate.
    pub out_of_order: Vec<Violation>,
    /// Duplicates without a preceding fault, or of events acknowledged before the last fault.
    pub forbidden: Vec<Violation>,
    /// Deliveries whose body, aggregate or position differs from the database.
    pub altered: Vec<Violation>,
}

/// A violation of a delivery guarantee by one event.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Violation {
    /// The aggregate and the event's number in it, such as `order/17 #3`.
    pub event: String,
    /// What is wrong.
    pub what: String,
    /// Its message id.
    pub message_id: String,
}

impl Verdict {
    pub(super) fn new(truth: &Truth) -> Self {
        Self { committed: truth.len(), rolled_back: truth.rolled_back(), ..Self::default() }
    }

    /// Whether there are no violations.
    pub fn is_clean(&self) -> bool {
        self.kinds().iter().all(|(_, violations)| violations.is_empty())
    }

    /// Fails with the full report if there is a violation. Also fails if nothing was committed.
    pub fn expect_clean(&self) -> Result<()> {
        if self.committed == 0 {
            bail!("check the deliveries: nothing was committed");
        }
        if !self.is_clean() {
            bail!("verify the delivery guarantees:\n{self}");
        }
        Ok(())
    }

    fn kinds(&self) -> [(&'static str, &[Violation]); 5] {
        [
            ("lost", &self.lost),
            ("uncommitted", &self.ghosts),
            ("out of order", &self.out_of_order),
            ("forbidden duplicates", &self.forbidden),
            ("altered", &self.altered),
        ]
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = [
            ("committed", self.committed as u64),
            ("rolled back", self.rolled_back),
            ("delivered", self.delivered as u64),
            ("in quarantine", self.quarantined as u64),
            ("duplicates", self.duplicates as u64),
            ("broker redeliveries", self.redelivered as u64),
        ];
        for (name, count) in counts {
            writeln!(f, "{name:<22}{count:>9}")?;
        }
        for (name, violations) in self.kinds() {
            writeln!(f, "{name:<22}{:>9}", violations.len())?;
            for violation in violations.iter().take(MAX_EXAMPLES) {
                writeln!(f, "    {violation}")?;
            }
            if violations.len() > MAX_EXAMPLES {
                writeln!(f, "    and {} more", violations.len() - MAX_EXAMPLES)?;
            }
        }
        Ok(())
    }
}

impl Violation {
    pub(super) fn new(event: &Event, what: impl Into<String>) -> Self {
        let name = format!("{}/{} #{}", event.aggregate_type, event.aggregate_id, event.aggregate_seq);
        Self { event: name, what: what.into(), message_id: event.id.clone() }
    }

    /// A row in quarantine of an event that is not committed.
    pub(super) fn quarantine_row(row: &QuarantineRow) -> Self {
        Self {
            event: format!("the row at {}", row.position),
            what: format!("{} in quarantine, never committed", row.state),
            message_id: row.message_id.clone().unwrap_or_default(),
        }
    }

    pub(super) fn uncommitted(delivery: &Delivery) -> Self {
        let name = ["aggregate_type", "aggregate_id"].map(|name| delivery.text(name).unwrap_or("?"));
        Self {
            event: name.join("/"),
            what: format!("delivered with routing key {}, never committed", delivery.routing_key),
            message_id: delivery.message_id().to_owned(),
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({}): {}", self.event, self.message_id, self.what)
    }
}
