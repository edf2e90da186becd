//! The arguments of `postrider find`.

use clap::Args;

use crate::arguments::Output;
use crate::selection::options::Selector;

#[derive(Debug, Args)]
pub(crate) struct Find {
    /// The maximum number of events to print; the latest are chosen
    #[arg(long, value_name = "EVENTS", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) limit: u32,
    /// Also print the payloads
    #[arg(long)]
    pub(crate) payload: bool,
    #[command(flatten)]
    pub(crate) output: Output,
    // Must be last: clap applies its help heading to all later arguments.
    #[command(flatten)]
    pub(crate) filter: Selector,
}
