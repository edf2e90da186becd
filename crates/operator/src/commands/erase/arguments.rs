//! The arguments of `postrider erase`.

use clap::{ArgGroup, Args};

use crate::arguments::Output;
use crate::arguments::time::seconds;
use crate::selection::options::{Filters, Grammar, Part};

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("events").required(true).args(["id", "aggregate"])))]
pub(crate) struct Erase {
    /// Confirm that the events can no longer be delivered, replayed or recovered
    #[arg(long)]
    pub(crate) yes: bool,
    /// Leave out a place that cannot be reached, by the name that `erase` has printed for it (repeatable)
    #[arg(long, value_name = "PLACE")]
    pub(crate) except: Vec<String>,
    /// How long to wait for the relays to confirm that they have stopped the events
    #[arg(long, value_name = "SECONDS", default_value_t = 10, value_parser = seconds)]
    pub(crate) wait: u64,
    #[command(flatten)]
    pub(crate) output: Output,
    #[command(flatten)]
    pub(crate) filter: Filters<Erased>,
}

/// Only the ids and the aggregates of erased events are recorded, so nothing else can select them.
#[derive(Debug)]
pub(crate) struct Erased;

impl Grammar for Erased {
    const PARTS: &'static [Part] = &[Part::Id, Part::Aggregate, Part::Table];
}
