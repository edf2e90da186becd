//! Options for a fault scenario.

use testenv::RabbitMqOptions;
use testenv::consumer::{QueueKind, Value};
use testenv::writer::Load;

/// The servers, queue, relay configuration and workload of one test.
pub(crate) struct Options {
    /// Starts a dedicated broker with these options.
    pub(crate) broker: Option<RabbitMqOptions>,
    /// The type of the queue that the oracle reads.
    pub(crate) queue: QueueKind,
    /// Additional arguments for that queue.
    pub(crate) arguments: Vec<(&'static str, Value)>,
    /// The queue's binding key.
    pub(crate) keys: &'static str,
    /// Connects the relay to PostgreSQL through a proxy that can inject faults.
    pub(crate) postgres_link: bool,
    /// Connects the relay to RabbitMQ through a proxy that can inject faults.
    pub(crate) broker_link: bool,
    /// Additional configuration keys for the relay.
    pub(crate) configuration: Vec<(&'static str, &'static str)>,
    /// Settings of the relay's Postgres sessions, as in `wal_sender_timeout=4s`.
    pub(crate) session: Vec<&'static str>,
    /// The background write workload.
    pub(crate) load: Load,
    /// Keeps other tests from running concurrently, for tests that are sensitive to timing.
    pub(crate) alone: bool,
}

impl Default for Options {
    fn default() -> Self {
        let load = Load { orders: 100, transactions_per_second: Some(60.0), ..Load::default() };
        Self {
            broker: None,
            queue: QueueKind::Quorum,
            arguments: Vec::new(),
            keys: "#",
            postgres_link: false,
            broker_link: false,
            configuration: Vec::new(),
            session: Vec::new(),
            load,
            alone: false,
        }
    }
}

impl Options {
    /// The defaults with a proxy in front of PostgreSQL.
    pub(crate) fn postgres_link() -> Self {
        Self { postgres_link: true, ..Self::default() }
    }

    /// The defaults with a proxy in front of RabbitMQ.
    pub(crate) fn broker_link() -> Self {
        Self { broker_link: true, ..Self::default() }
    }

    /// Shortens the wait for a polling relay that is frozen or cut off.
    pub(crate) fn short_lease(self) -> Self {
        self.set("polling.lease_ms", "4000")
    }

    /// Sets a configuration key of the relay.
    pub(crate) fn set(mut self, key: &'static str, value: &'static str) -> Self {
        self.configuration.push((key, value));
        self
    }
}

/// Returns `full` if `POSTRIDER_FAULTS=full` is set, and `short` otherwise.
pub(crate) fn size(short: u32, full: u32) -> u32 {
    if std::env::var("POSTRIDER_FAULTS").is_ok_and(|size| size == "full") { full } else { short }
}
