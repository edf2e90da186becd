//! The options of the commands that decide about stored events.

use clap::Args;

use crate::arguments::{Output, WaitArgs};
use crate::selection::options::{Filters, Grammar};

/// Arguments of `retry`, `park` and `discard`.
#[derive(Debug, Args)]
pub(crate) struct RequestArgs<G: Grammar> {
    #[command(flatten)]
    pub(crate) waiting: WaitArgs,
    #[command(flatten)]
    pub(crate) output: Output,
    #[command(flatten)]
    pub(crate) filter: Filters<G>,
}
