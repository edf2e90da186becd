//! The arguments of the benchmarks.

use std::path::PathBuf;

/// The arguments of `cargo xtask bench`.
#[derive(clap::Args)]
#[expect(clippy::struct_excessive_bools, reason = "command-line flags")]
pub struct BenchArgs {
    /// Use a tenth of the events
    #[arg(long)]
    pub quick: bool,
    /// Also vary the queue type, transaction size, payload size and number of aggregates
    #[arg(long)]
    pub all: bool,
    /// Also measure few aggregates, a busy aggregate, and the settings that relax the order
    #[arg(long)]
    pub skew: bool,
    /// Round-trip times to the broker in milliseconds, such as 0,2,20
    #[arg(long, default_value = "0", value_name = "MS", value_delimiter = ',', value_parser = clap::value_parser!(u32).range(..=500))]
    pub rtt: Vec<u32>,
    /// Compare the polling source with the WAL source instead; --only takes `cost`, which writes a tenth of the events, or `delivery`,
    /// which measures memory with ten times the events
    #[arg(long, conflicts_with_all = ["all", "skew", "rtt", "against"])]
    pub polling: bool,
    /// Measure other events behind this many spilled or scheduled ones instead, such as 100000,1000000
    #[arg(long, value_name = "N", value_delimiter = ',', conflicts_with_all = ["all", "skew", "polling", "against"], value_parser = clap::value_parser!(u32).range(1000..))]
    pub waiting: Vec<u32>,
    /// Measure this many postponements of timers instead, such as 10000,100000
    #[arg(long, value_name = "N", value_delimiter = ',', conflicts_with_all = ["all", "skew", "rtt", "polling", "waiting", "traces", "against"], value_parser = clap::value_parser!(u32).range(1000..))]
    pub timers: Vec<u32>,
    /// Measure `postrider verify` with this many events instead, such as 100000,1000000
    #[arg(long, value_name = "N", value_delimiter = ',', conflicts_with_all = ["all", "skew", "rtt", "polling", "waiting", "timers", "busy", "idle", "traces", "against"], value_parser = clap::value_parser!(u32).range(1000..))]
    pub verify: Vec<u32>,
    /// Measure the CPU time and memory of each command that reads events instead; --only takes `small` or `large`
    #[arg(long, conflicts_with_all = ["all", "skew", "rtt", "polling", "waiting", "timers", "verify", "busy", "idle", "traces", "against"])]
    pub commands: bool,
    /// Measure the wait after large transactions instead, once each, and the default workload with streaming on and off
    #[arg(long, conflicts_with_all = ["all", "skew", "rtt", "polling", "waiting", "timers", "traces"])]
    pub busy: bool,
    /// Measure what an idle relay and an idle pair cost the database server instead
    #[arg(long, conflicts_with_all = ["all", "skew", "rtt", "only", "polling", "waiting", "timers", "busy", "traces", "against"])]
    pub idle: bool,
    /// Measure the cost of exporting a span for every event instead
    #[arg(long, conflicts_with_all = ["all", "skew", "rtt", "only", "polling", "waiting", "against"])]
    pub traces: bool,
    /// Events per second for the latency runs; --polling and --waiting use the last, and --against poller the first
    #[arg(long, default_value = "200,1000", value_name = "N", value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub rate: Vec<u32>,
    /// Duration of a latency or idle run [default: 20, or 5 with --quick]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=600))]
    pub seconds: Option<u32>,
    /// Measure this relay binary, for example an earlier release
    #[arg(long, value_name = "PATH")]
    pub binary: Option<PathBuf>,
    /// Number of events in the backlog
    #[arg(long, default_value_t = 100_000, value_name = "N", value_parser = clap::value_parser!(u32).range(1000..))]
    pub events: u32,
    /// Number of runs per measurement; the median is reported
    #[arg(long, default_value_t = 5, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=99))]
    pub runs: u32,
    /// Run only the cases whose title contains this word, or `steady` for latency; can be repeated
    #[arg(long, value_name = "WORD")]
    pub only: Vec<String>,
    /// Compare with another program instead
    #[arg(long, value_name = "PROGRAM")]
    pub against: Option<Other>,
    /// Install or download missing servers and tools without asking
    #[arg(long)]
    pub yes: bool,
}

/// Other outbox relays to compare with.
#[derive(Clone, Copy, clap::ValueEnum)]
pub enum Other {
    /// Messages and throughput of Debezium's engine with its outbox event router; it needs Java and Maven
    Debezium,
    /// Throughput, latency, database load and duplicates of a home-made poller; --only takes `backlog`, `steady` or `kills`
    Poller,
}

impl BenchArgs {
    /// The number of events in the backlog, after `--quick` is applied.
    pub fn events(&self) -> u32 {
        self.events / if self.quick { 10 } else { 1 }
    }

    /// Returns true if `--only` selects the case with this title.
    pub fn selects(&self, title: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|word| title.contains(word))
    }
}

/// The arguments of `cargo xtask http-load`.
#[derive(clap::Args)]
pub struct HttpLoadArgs {
    /// Number of events in the backlog
    #[arg(long, default_value_t = 50_000, value_name = "N", value_parser = clap::value_parser!(u32).range(1000..=1_000_000))]
    pub events: u32,
    /// Number of runs per measurement; the median is reported
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=99))]
    pub runs: u32,
    /// Install or download missing servers and tools without asking
    #[arg(long)]
    pub yes: bool,
}

/// The arguments of `cargo xtask bench-publisher`.
#[derive(clap::Args)]
pub struct PublisherArgs {
    /// The URL of the database whose outbox is published
    #[arg(long)]
    pub postgres: String,
    /// The URL of the broker
    #[arg(long)]
    pub rabbitmq: String,
    /// Events per second; unlimited by default
    #[arg(long, requires = "seconds")]
    pub rate: Option<u32>,
    /// Duration after the warm-up
    #[arg(long)]
    pub seconds: Option<u32>,
    /// Maximum number of unconfirmed messages when no rate is set
    #[arg(long)]
    pub out: Option<usize>,
}

/// The arguments of `cargo xtask bench-poller`.
#[derive(clap::Args)]
pub struct PollerArgs {
    /// The URL of the database whose outbox is published
    #[arg(long)]
    pub postgres: String,
    /// The URL of the broker
    #[arg(long)]
    pub rabbitmq: String,
    /// How the poller works
    #[arg(long)]
    pub kind: PollerKind,
}

/// The designs of a home-made poller.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum PollerKind {
    /// One worker that keeps the order of each aggregate, and polls at an interval
    Ordered,
    /// The same, but it waits for a notification from a trigger
    Notified,
    /// Four workers that keep no order
    Unordered,
}
