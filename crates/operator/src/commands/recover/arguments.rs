//! The arguments of `postrider recover`.

use std::time::Duration;

use clap::Args;
use postrider_config::age::age;

use crate::arguments::{Output, SlotCreation};

#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "command-line flags")]
pub(crate) struct Recover {
    /// Report the problem and count the events without changing anything
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Close the recorded gaps without sending their rows
    #[arg(long, conflicts_with_all = ["dry_run", "include_filtered"])]
    pub(crate) dismiss: bool,
    /// Confirm that the rows of dismissed gaps will never be sent
    #[arg(long, requires = "dismiss")]
    pub(crate) yes: bool,
    /// Also send rows that do not match `outbox.only` now
    #[arg(long)]
    pub(crate) include_filtered: bool,
    /// After a restore into another cluster, skip rows whose event time is this long before the last checkpoint
    #[arg(long, value_name = "AGE", value_parser = age)]
    pub(crate) margin: Option<Duration>,
    #[command(flatten)]
    pub(crate) creation: SlotCreation,
    #[command(flatten)]
    pub(crate) output: Output,
}
