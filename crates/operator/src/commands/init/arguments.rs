//! The arguments of `postrider init`.

use clap::{Args, ValueEnum};

use crate::arguments::{Output, SlotCreation};

#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag of the command")]
pub(crate) struct Init {
    /// Print the SQL for missing or outdated objects without running it
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Create or upgrade only the inbox tables and functions, for a consumer's database
    #[arg(long, conflicts_with_all = ["wait", "no_failover", "existing"])]
    pub(crate) inbox: bool,
    /// Also create the relay, writer and operator roles, and grant their privileges
    #[arg(long, conflicts_with = "inbox")]
    pub(crate) roles: bool,
    /// Where the relay gets its events, also while it runs (default: the current source, or wal)
    #[arg(long, value_name = "wal|polling", conflicts_with = "inbox")]
    pub(crate) source: Option<SourceName>,
    /// What to do with rows that are already in the outbox (required if there are any, for a new relay that marks no rows)
    #[arg(long, value_name = "publish|skip")]
    pub(crate) existing: Option<Existing>,
    /// Create tables and columns although another publication will send them to its subscribers
    #[arg(long)]
    pub(crate) subscribers_ready: bool,
    /// List every table, function and grant instead of a summary
    #[arg(long)]
    pub(crate) verbose: bool,
    #[command(flatten)]
    pub(crate) creation: SlotCreation,
    #[command(flatten)]
    pub(crate) output: Output,
}

/// The values of `init --source`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum SourceName {
    /// Read a logical replication slot
    Wal,
    /// Poll a table that triggers fill. Needs no server setting and works through a pooler
    Polling,
}

/// What `init` does with rows that were committed before the slot was created.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Existing {
    /// Publish them before any new event. If this is interrupted, run it again to resume
    Publish,
    /// Do not publish them, and abandon an interrupted `--existing publish`
    Skip,
}
