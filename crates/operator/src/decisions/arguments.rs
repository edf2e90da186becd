//! The options of the commands that decide about stored events.

use clap::Args;

use crate::arguments::{Output, WaitArgs};
use crate::selection::options::{Filters, Grammar, Part};

/// Arguments of `retry`, `park` and `discard`.
#[derive(Debug, Args)]
pub(crate) struct RequestArgs {
    #[command(flatten)]
    pub(crate) waiting: WaitArgs,
    #[command(flatten)]
    pub(crate) output: Output,
    #[command(flatten)]
    pub(crate) filter: Filters<StoredEvents>,
}

/// The rows of `postrider.quarantine`.
#[derive(Debug)]
pub(crate) struct StoredEvents;

impl Grammar for StoredEvents {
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
