//! The arguments of `postrider scheduled`.

use clap::Subcommand;

use crate::arguments::Output;
use crate::decisions::arguments::RequestArgs;
use crate::selection::options::{Filters, Grammar, Part};

#[derive(Debug, Subcommand)]
pub(crate) enum Scheduled {
    /// List pending events, earliest due time first
    List {
        /// The maximum number of events to print
        #[arg(long, value_name = "EVENTS", default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..))]
        limit: u64,
        #[command(flatten)]
        output: Output,
        #[command(flatten)]
        filter: Filters<Pending>,
    },
    /// Publish pending events now, before they are due
    Send(RequestArgs<Pending>),
    /// Rebuild the messages of pending events with the current configuration
    Remap {
        #[command(flatten)]
        output: Output,
        #[command(flatten)]
        filter: Filters<Pending>,
    },
    /// Cancel pending events so that they are never published
    Cancel {
        /// Confirm that consumers will not receive these events
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        output: Output,
        #[command(flatten)]
        filter: Filters<Pending>,
    },
}

/// The pending events. A period would be ambiguous, because each has the time of its commit and its due time.
#[derive(Debug)]
pub(crate) struct Pending;

impl Grammar for Pending {
    const PARTS: &'static [Part] =
        &[Part::Id, Part::Aggregate, Part::Type, Part::Reason, Part::OlderThan, Part::Position, Part::All];
}
