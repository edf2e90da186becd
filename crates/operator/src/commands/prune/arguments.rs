//! The arguments of `postrider prune`.

use std::time::Duration;

use clap::Args;
use postrider_config::age::age;

use crate::arguments::Output;

#[derive(Debug, Args)]
pub(crate) struct Prune {
    /// The minimum age, such as 7d, of both the event and its row
    #[arg(long, value_name = "AGE", value_parser = age)]
    pub(crate) older_than: Duration,
    /// Count the rows without deleting them
    #[arg(long, conflicts_with = "yes")]
    pub(crate) dry_run: bool,
    /// Confirm the deletion
    #[arg(long)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) output: Output,
}
