//! The arguments of `postrider quarantine`.

use clap::{Args, Subcommand};

use crate::arguments::Output;
use crate::decisions::arguments::RequestArgs;
use crate::selection::options::{Filters, Grammar, Part};

#[derive(Debug, Subcommand)]
pub(crate) enum Quarantine {
    /// List events that are quarantined (state `parked`) or retrying (state `released`)
    List(ListArgs),
    /// Show all stored details of quarantined events
    Show {
        /// Print the payload as well
        #[arg(long)]
        payload: bool,
        #[command(flatten)]
        args: ListArgs,
    },
    /// Publish quarantined events again, followed by the later events of their aggregates
    Retry {
        /// First rebuild the messages with the current configuration, for example to correct their routing key
        #[arg(long)]
        remap: bool,
        #[command(flatten)]
        args: RequestArgs<Quarantined>,
    },
    /// Stop a retry, and return the retrying events of those aggregates to the quarantine
    Park(RequestArgs<Quarantined>),
    /// Discard quarantined or retrying events so that they are never published
    Discard {
        /// Confirm that consumers will not receive these events
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        args: RequestArgs<Quarantined>,
    },
}

/// Arguments of `list` and `show`.
#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// Include delivered and discarded events
    #[arg(long)]
    pub(crate) all_states: bool,
    /// The maximum number of events to print, in commit order
    #[arg(long, value_name = "EVENTS", default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) limit: u64,
    #[command(flatten)]
    pub(crate) output: Output,
    #[command(flatten)]
    pub(crate) filter: Filters<Quarantined>,
}

/// The events in the quarantine.
#[derive(Debug)]
pub(crate) struct Quarantined;

impl Grammar for Quarantined {
    const PARTS: &'static [Part] = &[
        Part::Id,
        Part::Aggregate,
        Part::Type,
        Part::Since,
        Part::Until,
        Part::Reason,
        Part::OlderThan,
        Part::Position,
        Part::All,
    ];
}
