//! The words of `postrider prune`.

use std::time::Duration;

use clap::Args;

use super::Output;
use crate::config::age::age;

#[derive(Debug, Args)]
pub(crate) struct Prune {
    /// Rows older than this, such as 7d, by the time of the event, or else of its commit
    #[arg(long, value_name = "AGE", value_parser = age)]
    pub(crate) older_than: Duration,
    /// Only say how many
    #[arg(long, conflicts_with = "yes")]
    pub(crate) dry_run: bool,
    /// Do it
    #[arg(long)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) output: Output,
}
