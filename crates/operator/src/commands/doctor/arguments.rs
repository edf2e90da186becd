//! The arguments of `postrider doctor`.

use clap::Args;

use crate::arguments::Output;

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct Doctor {
    #[command(flatten)]
    pub(crate) output: Output,
    /// Print the suggested fixes as a psql script, without applying them
    #[arg(long, conflicts_with = "json")]
    pub(crate) fix: bool,
}
