//! The arguments of `postrider tail`.

use clap::Args;
use postrider_service::events::Filter;

use crate::arguments::non_empty;
use crate::selection::options::{Filters, Grammar, Part, Selector};

#[derive(Debug, Args)]
pub(crate) struct Tail {
    /// The relay's HTTP address (default: `http.listen`)
    #[arg(long, value_name = "ADDRESS", value_parser = non_empty())]
    pub(crate) relay: Option<String>,
    /// Also print the payload, if its row is still in the outbox table
    #[arg(long)]
    pub(crate) payload: bool,
    /// Print one JSON object per line
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    selection: Filters<Outcomes>,
}

/// The outcomes that the relay's `/events` streams.
#[derive(Debug)]
pub(crate) struct Outcomes;

impl Grammar for Outcomes {
    const PARTS: &'static [Part] = &[Part::Aggregate, Part::Type, Part::Verdict];
}

impl Tail {
    /// Returns the filter, which matches every event if none was given.
    pub(crate) fn filter(&self) -> Filter {
        let Selector { aggregate, types, verdict, .. } = &*self.selection;
        Filter { aggregates: aggregate.clone(), types: types.clone(), verdicts: verdict.clone() }
    }
}
