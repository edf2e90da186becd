//! The arguments of `postrider replay`.

use clap::Args;

use crate::arguments::{Output, WaitArgs, amqp_name};
use crate::selection::options::{Filters, OutboxEvents};

#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "command-line flags")]
pub(crate) struct Replay {
    /// Cancel all unfinished replays, so that their unsent events are dropped
    #[arg(long, conflicts_with_all = ["queue", "exchange", "include_filtered", "include_forgotten", "dry_run", "id", "aggregate", "type", "since", "until", "all"])]
    pub(crate) cancel: bool,
    /// Publish to this queue only, and only the events that it is bound for
    #[arg(long, value_name = "NAME", value_parser = amqp_name, conflicts_with = "exchange")]
    pub(crate) queue: Option<String>,
    /// A pattern with which that queue is bound, if no consumer's description gives it (repeatable)
    #[arg(long, value_name = "PATTERN", requires = "queue", conflicts_with = "exchange")]
    pub(crate) bind: Vec<String>,
    /// Publish to this exchange instead of the configured one
    #[arg(long, value_name = "NAME", value_parser = amqp_name)]
    pub(crate) exchange: Option<String>,
    /// Also publish rows that do not match `outbox.only`, for example because a status column has changed
    #[arg(long)]
    pub(crate) include_filtered: bool,
    /// Also publish events that a described consumer would handle again, because its inbox has been pruned
    #[arg(long)]
    pub(crate) include_forgotten: bool,
    /// Count the matching events without publishing them
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) waiting: WaitArgs,
    #[command(flatten)]
    pub(crate) output: Output,
    #[command(flatten)]
    pub(crate) filter: Filters<OutboxEvents>,
}
