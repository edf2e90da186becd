//! Arguments of `postrider prune`.

use std::time::Duration;

use clap::Args;
use postrider_service::config::age::age;

use super::Output;

#[derive(Debug, Args)]
pub struct Prune {
    /// The minimum age, such as 7d, of both the event and its row
    #[arg(long, value_name = "AGE", value_parser = age)]
    pub older_than: Duration,
    /// Count the rows without deleting them
    #[arg(long, conflicts_with = "yes")]
    pub(crate) dry_run: bool,
    /// Confirm the deletion
    #[arg(long)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) output: Output,
}
