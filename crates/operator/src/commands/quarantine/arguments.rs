//! The arguments of `postrider quarantine`.

use clap::{Args, Subcommand};
use postrider_postgres as postgres;

use crate::arguments::Output;
use crate::decisions::arguments::{Filter, RequestArgs};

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
        args: RequestArgs,
    },
    /// Stop a retry, and return the retrying events of those aggregates to the quarantine
    Park(RequestArgs),
    /// Discard quarantined or retrying events so that they are never published
    Discard {
        /// Confirm that consumers will not receive these events
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        args: RequestArgs,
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
    // Must be last: clap applies its help heading to all later arguments.
    #[command(flatten)]
    filter: Filter,
}

impl ListArgs {
    /// Returns the filter, which matches every event if none was given.
    pub(crate) fn filter(&self) -> postgres::Filter {
        self.filter.to_query()
    }
}
