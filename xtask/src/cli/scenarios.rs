//! The arguments of the commands that run a scenario on real servers.

use std::path::PathBuf;

use super::SOURCES;

/// The arguments of `cargo xtask demo`.
#[derive(clap::Args)]
pub struct DemoArgs {
    /// Keep the servers and the relay running afterwards, and print their addresses
    #[arg(long)]
    pub keep: bool,
    /// How long to write events
    #[arg(long, default_value_t = 20, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(2..=3600))]
    pub seconds: u64,
    /// Transactions per second
    #[arg(long, default_value_t = 300, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub rate: u32,
    /// Where the relay reads events from: `wal`, or `polling` on a server without logical replication
    #[arg(long, default_value = "wal", value_parser = SOURCES)]
    pub source: String,
    /// Install or download missing servers and tools without asking
    #[arg(long)]
    pub yes: bool,
}

/// The arguments of `cargo xtask chaos`.
#[derive(clap::Args)]
pub struct ChaosArgs {
    /// Random seed; the same seed gives the same sequence of faults
    #[arg(long)]
    pub seed: Option<u64>,
    /// How long to inject faults
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u64).range(1..=1440))]
    pub minutes: u64,
    /// Transactions per second
    #[arg(long, default_value_t = 100, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub rate: u32,
    /// Where the relay reads events from: `wal` or `polling`
    #[arg(long, default_value = "wal", value_parser = SOURCES)]
    pub source: String,
    /// The relay's `limits.spill_bytes`; 0 turns spilling off
    #[arg(long, default_value_t = 1 << 30, value_name = "N")]
    pub spill_bytes: u64,
    /// Test this `postrider` binary instead of building one
    #[arg(long, value_name = "PATH")]
    pub binary: Option<PathBuf>,
    /// Install or download missing servers and tools without asking
    #[arg(long)]
    pub yes: bool,
}

/// The arguments of `cargo xtask model`.
#[derive(clap::Args)]
pub struct ModelArgs {
    /// Random seed; the same seed gives the same sequences
    #[arg(long)]
    pub seed: Option<u64>,
    /// How long to start new sequences
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u64).range(1..=1440))]
    pub minutes: u64,
    /// How many generated sequences run at once, each on its own PostgreSQL servers
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..))]
    pub jobs: u8,
    /// Test this `postrider` binary instead of building one
    #[arg(long, value_name = "PATH")]
    pub binary: Option<PathBuf>,
    /// Run the sequences in these files instead of generating any
    #[arg(long, value_name = "FILE", num_args = 1..)]
    pub sequence: Vec<PathBuf>,
    /// Do not generate these kinds of step, such as `schedule,cancel-timer` for a release that lacks them
    #[arg(long, value_name = "KINDS", value_delimiter = ',')]
    pub without: Vec<String>,
    /// How long a step may take to have its expected result
    #[arg(long, default_value_t = 60, value_name = "SECONDS")]
    pub patience: u64,
    /// How long to shrink a failing sequence
    #[arg(long, default_value_t = 10, value_name = "MINUTES")]
    pub shrink: u64,
    /// Continue after a failure
    #[arg(long)]
    pub keep_going: bool,
    /// Install or download missing servers and tools without asking
    #[arg(long)]
    pub yes: bool,
}

/// The arguments of `cargo xtask failover`.
#[derive(clap::Args)]
pub struct FailoverArgs {
    /// Number of promotions
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..))]
    pub rounds: u32,
    /// Transactions per second
    #[arg(long, default_value_t = 20, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub rate: u32,
    /// Use Patroni's strict synchronous mode, and check that no successful commit and no delivered event is lost
    #[arg(long)]
    pub synchronous: bool,
    /// Install or download missing servers and tools without asking
    #[arg(long)]
    pub yes: bool,
}

/// The arguments of `cargo xtask interop`.
#[derive(clap::Args)]
pub struct InteropArgs {
    /// Test only this framework, or `inbox` for the inbox clients in other languages
    pub name: Option<String>,
    /// Install or download missing servers and tools without asking
    #[arg(long)]
    pub yes: bool,
}
