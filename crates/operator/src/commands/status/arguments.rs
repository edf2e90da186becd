//! The arguments of `postrider status`.

use clap::Args;

use crate::arguments::{Output, time};

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct Status {
    /// Refresh until interrupted, every 2 seconds unless an interval is given
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "2", value_parser = time::seconds)]
    pub(crate) watch: Option<u64>,
    /// Only check that the relay is alive and set the exit code, for container health checks
    #[arg(long, conflicts_with_all = ["json", "watch"])]
    pub(crate) live: bool,
    #[command(flatten)]
    pub(crate) output: Output,
}
