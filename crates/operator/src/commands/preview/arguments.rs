//! The arguments of `postrider preview`.

use clap::Args;

use crate::arguments::Output;

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct Preview {
    /// How many of the most recently written rows to read from each table
    #[arg(long, value_name = "ROWS", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) limit: u32,
    /// Also print the message bodies
    #[arg(long)]
    pub(crate) payload: bool,
    #[command(flatten)]
    pub(crate) output: Output,
}
