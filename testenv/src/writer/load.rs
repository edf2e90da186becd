//! Parameters of the generated workload.

use std::ops::RangeInclusive;

/// The shape and rate of the workload.
#[derive(Clone, Debug)]
pub struct Load {
    /// How many different orders the events belong to.
    pub orders: u32,
    /// How many connections write at once.
    pub writers: u32,
    /// Events in one transaction.
    pub events: RangeInclusive<u32>,
    /// The share of transactions that are rolled back at their end, from 0 to 1.
    pub rolled_back: f64,
    /// The share of events that are followed by one more, written in a savepoint and rolled back with it.
    pub savepoints: f64,
    /// The share of events whose payload is SQL NULL.
    pub null_payloads: f64,
    /// The size of a payload, at least about a hundred bytes.
    pub payload_bytes: usize,
    /// The combined rate of all writers. `None` means unlimited.
    pub transactions_per_second: Option<f64>,
    /// The outbox table.
    pub outbox: String,
    /// The random seed.
    pub seed: u64,
}

impl Default for Load {
    fn default() -> Self {
        Self {
            orders: 200,
            writers: 4,
            events: 1..=4,
            rolled_back: 0.1,
            savepoints: 0.1,
            null_payloads: 0.02,
            payload_bytes: 300,
            transactions_per_second: None,
            outbox: "postrider.outbox".to_owned(),
            seed: 1,
        }
    }
}
